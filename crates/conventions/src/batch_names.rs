//! Resolves batch names for each user of a lab. A user is identified by the subject of their token.
//!
//! The first user of a name gets the batch with that name. Anyone else's batch is stored under its *full name*,
//! `OWNER__NAME`, as for tokens with the role `user`. A full name means the same batch to everyone, whatever name it is
//! stored under. A short name means only the user's own batch.

use mutirao_wire::batch::digest;
use mutirao_wire::{BatchName, ErrorAnswer, ErrorCode};

/// Separates the owner from the name in a full name.
pub const SEPARATOR: &str = "__";

/// The maximum number of owners, contributors or same-named batches listed for a batch.
pub const MAX_LISTED_USERS: usize = 16;

/// The maximum length of the owner in a full name, in bytes.
const MAX_OWNER_BYTES: usize = 32;

/// The `OWNER__` prefix of this owner's batch names. If the owner's name is too long or not valid in a batch name, a
/// shortened form followed by a digest is used.
fn prefix(owner: &str) -> String {
    if owner.len() <= MAX_OWNER_BYTES && owner.split('_').all(|part| BatchName::new(part).is_some()) {
        return format!("{owner}{SEPARATOR}");
    }
    let letters = String::from_iter(owner.chars().filter(char::is_ascii_alphanumeric).take(MAX_OWNER_BYTES / 2));
    format!("{letters}{:08x}{SEPARATOR}", digest([owner]) as u32)
}

/// Builds the full name `OWNER__NAME`. Returns `None` if it is too long.
pub fn full_name(owner: &str, name: &BatchName) -> Option<BatchName> {
    BatchName::new(prefix(owner) + name.as_str())
}

/// The inverse of [`full_name`]. Returns `None` if `full` does not have this owner's prefix.
pub fn short_name(owner: &str, full: &BatchName) -> Option<BatchName> {
    BatchName::new(full.as_str().strip_prefix(&prefix(owner))?)
}

/// The owner, among `owners`, for whom `name` is a full name.
pub fn named_owner<'o>(owners: &'o [String], name: &BatchName) -> Option<&'o String> {
    owners.iter().find(|owner| short_name(owner, name).is_some())
}

/// The error for a change that would remove this owner's jobs without using the batch's full name.
pub fn full_name_required(owner: &str, name: &BatchName) -> ErrorAnswer {
    let advice = full_name(owner, name).map(|full| format!("; to change it anyway, use the name {full}"));
    let detail = format!("nothing was changed: batch `{name}` has jobs of {owner}{}", advice.unwrap_or_default());
    ErrorAnswer::new("BATCH", ErrorCode::WrongState, detail)
}

/// Translates between stored batch names and the names that one user sees.
pub struct BatchNameResolver<'a> {
    pub user: &'a str,
    /// Returns the owners of a stored batch. There are several only if different users submitted under the same name to
    /// masters that did not separate their batches.
    pub owners: &'a dyn Fn(&BatchName) -> Vec<String>,
}

impl BatchNameResolver<'_> {
    /// Whether the user is an owner of the stored batch.
    pub fn owns(&self, stored: &BatchName) -> bool {
        (self.owners)(stored).iter().any(|owner| owner == self.user)
    }

    /// The stored batch that the user reads under this name. If another user has the short name, it is the one that this
    /// user would create, even if it does not exist.
    pub fn resolve_for_read(&self, name: &BatchName) -> BatchName {
        if self.owns(name) {
            return name.clone();
        }
        if let Some(own) = full_name(self.user, name)
            && (self.owns(&own) || self.full_name_of_other(name).is_some() && (self.owners)(&own).is_empty())
        {
            return own;
        }
        match name.as_str().split_once(SEPARATOR).and_then(|(_, short)| BatchName::new(short)) {
            Some(short) if (self.owners)(name).is_empty() && named_owner(&(self.owners)(&short), name).is_some() => {
                short
            }
            _ => name.clone(),
        }
    }

    /// The full name of the other user's batch that is stored under this short name, if it has one.
    pub fn full_name_of_other(&self, name: &BatchName) -> Option<BatchName> {
        let owners = (self.owners)(name);
        if self.owns(name) || named_owner(&owners, name).is_some() {
            return None;
        }
        full_name(owners.first()?, name)
    }

    /// Resolves the batch to which the user's jobs are added under this name. Returns its stored name and its owner,
    /// who is another user only if `name` has the form `OWNER__NAME`. `None` if another user has the plain name, and
    /// the `OWNER__NAME` form needed instead is too long or already taken.
    pub fn resolve_for_write(&self, name: &BatchName) -> Option<(BatchName, String)> {
        let stored = self.resolve_for_read(name);
        let owners = (self.owners)(&stored);
        if let Some(owner) = named_owner(&owners, name) {
            return Some((stored, owner.clone()));
        }
        (owners.is_empty() || self.owns(&stored)).then(|| (stored, self.user.to_owned()))
    }

    /// The shortest name under which the user can read a stored batch.
    pub fn display_name(&self, stored: &BatchName) -> BatchName {
        let full = (self.owners)(stored).first().and_then(|owner| full_name(owner, stored));
        let names = [short_name(self.user, stored), Some(stored.clone()), full];
        names
            .into_iter()
            .flatten()
            .find(|name| self.resolve_for_read(name) == *stored)
            .unwrap_or_else(|| stored.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_user_has_their_own_batch_and_can_reach_all_others() {
        let people = ["ana", "bob", "Ana", "a.b", "a b", "ana_", "ana__bob", "João", "李", &"x".repeat(64)];
        let names = ["sweep", "run__1", "_x"].map(|name| BatchName::new(name).unwrap());
        let batches = std::cell::RefCell::new(std::collections::BTreeMap::new());
        let owners = &|name: &BatchName| Vec::from_iter(batches.borrow().get(name).cloned());
        for name in &names {
            for user in people {
                assert_eq!(owners(&BatchNameResolver { user, owners }.resolve_for_read(name)), [""; 0]);
                let (stored, owner) = BatchNameResolver { user, owners }.resolve_for_write(name).unwrap();
                assert_eq!((stored == *name, owner.as_str()), (user == "ana", user));
                assert_eq!(batches.borrow_mut().insert(stored, owner), None);
            }
        }
        for naming in people.map(|user| BatchNameResolver { user, owners }) {
            for (stored, owner) in batches.borrow().iter() {
                let display_name = naming.display_name(stored);
                assert_eq!(names.contains(&display_name), owner == naming.user);
                assert_eq!(naming.resolve_for_write(&display_name), Some((stored.clone(), owner.clone())));
            }
        }
    }
}
