//! A *pass* says what its holder may do on a link for files. A master signs it with a key of its own, and puts it into an
//! order, or into the HELLO of a lender. It has no time limit, because it is worth nothing once its job has ended.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use mutirao_auth::{Secret, nonce};
use mutirao_store::{Dir, passes};
use serde::{Deserialize, Serialize};

/// A pass is signed like a ticket for this set, which no job can name.
const KIND: &str = "+pass";

#[derive(Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Pass {
    /// For an attempt of this master: its folder, and the lender whose slot it uses.
    Own(String, Option<String>),
    /// For a guest: its folder, its borrower, and the pass of that one.
    Guest(String, String, String),
    /// For a borrower that parks links here: its link for slots, and what tells this process from earlier ones.
    Parking(u64, String),
}

impl Pass {
    pub(super) fn sign(&self, key: &Secret) -> String {
        let claims = serde_json::to_vec(self).expect("it has only texts and numbers");
        key.ticket(KIND, &BASE64_URL_SAFE_NO_PAD.encode(claims), 1)
    }

    /// `None` unless it was signed with this key.
    pub(super) fn read(text: &str, key: Option<&Secret>) -> Option<Pass> {
        let claims =
            text.split('~').nth(2).filter(|claims| key.is_some_and(|key| key.admits(text, KIND, claims, false, 0)))?;
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(claims).ok()?).ok()
    }
}

/// The key that an earlier start has stored.
pub(crate) fn stored_key(dir: Option<&Dir>) -> Option<Secret> {
    Secret::new(passes::load(dir?)?).ok()
}

/// Makes a key, and stores it if the node stores anything. It is made with the first pass, because most masters in a
/// classroom never need one.
pub(super) fn new_key(dir: Option<&Dir>) -> Secret {
    let key = nonce() + &nonce();
    if let Some(Err(error)) = dir.map(|dir| passes::save(dir, &key)) {
        log::warn!(target: crate::LOG, "jobs with files that run during a restart will start again: {error}");
    }
    Secret::new(key).expect("it is long enough")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_read_only_unchanged_and_with_its_key() {
        let [key, other] = [(); 2].map(|()| new_key(None));
        let text = Pass::Own("j_1_0".into(), None).sign(&key);
        assert_eq!(Pass::read(&text, Some(&key)), Some(Pass::Own("j_1_0".into(), None)));
        assert_eq!([Pass::read(&text, Some(&other)), Pass::read(&text, None)], [None, None]);
        let forged = Pass::Own("k_1_0".into(), None).sign(&other);
        let spliced = format!("{}.{}", forged.rsplit_once('.').unwrap().0, text.rsplit_once('.').unwrap().1);
        assert_eq!([Pass::read(&spliced, Some(&key)), Pass::read(&key.ticket("a", "*", 9), Some(&key))], [None, None]);
    }
}
