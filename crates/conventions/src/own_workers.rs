//! Which workers belong to a sandboxed user. Such a user's commands run without a sandbox on these workers only.
//!
//! A machine that joined with a plain invitation submits jobs as a sandboxed user. Its worker token names that user, and
//! masters accept it only for workers whose id ends with `@USER`. The id is thus as good as the token: every master can
//! tell whose worker it is, also after a restart, and the machine cannot take the id of another's worker.

use mutirao_wire::ServerId;

/// The advice that follows whatever the sandbox has denied to a sandboxed user.
pub const TRUST_HINT: &str = "a machine's commands leave the sandbox once it joins with `mutirao invite --trust`";

const SEPARATOR: char = '@';

/// The id under which the worker with the stored id `base` serves as one of `user`. `None` if that is too long.
pub fn id_for(base: &ServerId, user: &str) -> Option<ServerId> {
    ServerId::new(format!("{base}{SEPARATOR}{user}"))
}

/// Whether the worker with this id runs on the machine of `user`, or in one of its Slurm allocations.
#[inline]
pub fn belongs_to(worker: &str, user: &str) -> bool {
    !user.is_empty() && worker.strip_suffix(user).is_some_and(|base| base.ends_with(SEPARATOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_belongs_to_one_user_at_most() {
        let id = id_for(&ServerId::new("w@ana").unwrap(), "pc-1a").unwrap();
        assert_eq!(["pc-1a", "1a", "ana", ""].map(|user| belongs_to(id.as_str(), user)), [true, false, false, false]);
        assert!(!belongs_to("pc-1a", "pc-1a") && !belongs_to("w@", ""));
    }
}
