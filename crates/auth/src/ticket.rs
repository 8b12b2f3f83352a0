//! A *ticket* is a signed, expiring permission that lets a node transfer the files of one file set without sending its
//! token or the secret.
//!
//! A ticket is `files~SET~FOLDER~EXPIRES.SIGNATURE`, which is not a valid JWT. The folder `*` stands for all.

use mutirao_wire::files::INPUTS;
use subtle::ConstantTimeEq;

use super::Secret;

impl Secret {
    /// Issues a ticket that grants access to `folder`, and read access to the set's inputs.
    #[doc(hidden)]
    pub fn ticket(&self, set: &str, folder: &str, expires: u64) -> String {
        self.current().append_signature(&format!("files~{set}~{folder}~{expires}")).expose().to_owned()
    }

    /// Whether a ticket allows this request.
    #[doc(hidden)]
    pub fn ticket_allows(&self, ticket: &str, set: &str, folder: &str, reads: bool, now: u64) -> bool {
        let unsigned = ticket.rsplit_once('.').unwrap_or_default().0;
        let ["files", own_set, own_folder, expires] = unsigned.split('~').collect::<Vec<_>>()[..] else { return false };
        self.accepted()
            .iter()
            .any(|key| key.append_signature(unsigned).expose().as_bytes().ct_eq(ticket.as_bytes()).into())
            && own_set == set
            && (own_folder == folder || own_folder == "*" || (reads && folder == INPUTS))
            && expires.parse().is_ok_and(|expires: u64| now < expires)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_opens_one_folder_of_one_set_for_a_time() {
        let [secret, other] = [(); 2].map(|()| Secret::new(crate::nonce()).unwrap());
        let ticket = secret.ticket("a", "j_1", 10);
        assert!(
            secret.ticket_allows(&ticket, "a", "j_1", false, 9) && secret.ticket_allows(&ticket, "a", INPUTS, true, 9)
        );
        for (set, folder, now) in [("b", "j_1", 9), ("a", "j_2", 9), ("a", INPUTS, 9), ("a", "j_1", 10)] {
            assert!(!secret.ticket_allows(&ticket, set, folder, false, now));
        }
        assert!(!other.ticket_allows(&ticket, "a", "j_1", false, 9));
        assert!(!secret.ticket_allows(&ticket.replace("j_1", "*"), "a", "j_1", false, 9));
    }
}
