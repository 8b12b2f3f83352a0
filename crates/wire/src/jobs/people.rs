//! Which batch a name means to one person of a lab. A person is the subject of a token.
//!
//! The first person who uses a name gets the batch of that name. That of anybody else is stored under its *full name*,
//! `OWNER__NAME`, as the batches of users are. A full name means the same batch to everybody, however that is stored.

use crate::batch::digest;
use crate::declaration::declare::{Value, declare};
use crate::{BatchName, ErrorAnswer, ErrorCode, JobOptions};

/// Stands between the owner and the name in a full name.
pub const SEPARATOR: &str = "__";

/// The most owners, contributors or namesakes that are listed for a batch.
pub const MAX_PEOPLE: usize = 16;

/// The most bytes that an owner takes in a full name.
const MAX_OWNER_BYTES: usize = 32;

declare! {
    /// How the submitter of a job has named a batch of its `AFTER`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Alias {
        /// `BATCH`, as it is stored.
        pub batch: BatchName = "BATCH",
        /// `NAME` under which the job finds its outputs.
        pub name: BatchName = "NAME",
    }

    /// The further key of `CANCEL`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct Sender {
        /// `BY`: who cancels the job.
        pub person: String = "BY" as crate::declaration::codecs::Id,
    }
}

impl Sender {
    pub(crate) fn in_line(line: &str) -> Option<Sender> {
        Sender::read_json(line)
    }
}

impl JobOptions {
    /// Whose batch the job is in.
    #[doc(hidden)]
    pub fn owner_of_batch(&self) -> Option<&str> {
        self.batch_owner.as_deref().or(self.owner.as_deref())
    }
}

/// How the full names of this owner begin. A subject that does not fit into a name gets a digest.
fn prefix(owner: &str) -> String {
    if owner.len() <= MAX_OWNER_BYTES && owner.split('_').all(|part| BatchName::new(part).is_some()) {
        return format!("{owner}{SEPARATOR}");
    }
    let letters = String::from_iter(owner.chars().filter(char::is_ascii_alphanumeric).take(MAX_OWNER_BYTES / 2));
    format!("{letters}{:08x}{SEPARATOR}", digest([owner]) as u32)
}

/// `OWNER__NAME`. `None` if that is too long for a name.
pub fn full_name(owner: &str, name: &BatchName) -> Option<BatchName> {
    BatchName::new(prefix(owner) + name.as_str())
}

/// The inverse of [`full_name`]. `None` if this is no full name of that owner.
pub fn short_name(owner: &str, full: &BatchName) -> Option<BatchName> {
    BatchName::new(full.as_str().strip_prefix(&prefix(owner))?)
}

/// The one of these owners whose full name this is.
pub fn named_owner<'o>(owners: &'o [String], name: &BatchName) -> Option<&'o String> {
    owners.iter().find(|owner| short_name(owner, name).is_some())
}

/// The refusal of a change that would remove jobs of this owner, and does not have the full name.
pub fn not_on_purpose(owner: &str, name: &BatchName) -> ErrorAnswer {
    let advice = full_name(owner, name).map(|full| format!("; to change it on purpose, call it {full}"));
    let detail = format!("nothing was changed: batch `{name}` has jobs of {owner}{}", advice.unwrap_or_default());
    ErrorAnswer::new("BATCH", ErrorCode::WrongState, detail)
}

/// The names of batches, as one person sees them.
pub struct Naming<'a> {
    pub person: &'a str,
    /// The owners of a stored batch. There are several only if their masters did not keep them apart.
    pub owners: &'a dyn Fn(&BatchName) -> Vec<String>,
}

impl Naming<'_> {
    /// Whether the person is among the owners of a stored batch.
    pub fn owns(&self, stored: &BatchName) -> bool {
        (self.owners)(stored).iter().any(|owner| owner == self.person)
    }

    /// The stored batch that the person reads under this name: their own, if they have one.
    pub fn to_read(&self, name: &BatchName) -> BatchName {
        if self.owns(name) {
            return name.clone();
        }
        if let Some(own) = full_name(self.person, name).filter(|own| self.owns(own)) {
            return own;
        }
        match name.as_str().split_once(SEPARATOR).and_then(|(_, short)| BatchName::new(short)) {
            Some(short) if (self.owners)(name).is_empty() && named_owner(&(self.owners)(&short), name).is_some() => {
                short
            }
            _ => name.clone(),
        }
    }

    /// The stored batch that gets the person's jobs under this name, and its owner. That is somebody else only for a full
    /// name. `None` if the person needs a full name, and that is too long or taken.
    pub fn to_write(&self, name: &BatchName) -> Option<(BatchName, String)> {
        let stored = self.to_read(name);
        let owners = (self.owners)(&stored);
        if let Some(owner) = named_owner(&owners, name) {
            return Some((stored, owner.clone()));
        }
        if owners.is_empty() || self.owns(&stored) {
            return Some((stored, self.person.to_owned()));
        }
        // The other batch must keep a name by which this person can reach it.
        full_name(&owners[0], name)?;
        let own = full_name(self.person, name).filter(|own| (self.owners)(own).is_empty())?;
        Some((own, self.person.to_owned()))
    }

    /// The shortest name under which the person reads a stored batch.
    pub fn shown(&self, stored: &BatchName) -> BatchName {
        let full = (self.owners)(stored).first().and_then(|owner| full_name(owner, stored));
        let names = [short_name(self.person, stored), Some(stored.clone()), full];
        names.into_iter().flatten().find(|name| self.to_read(name) == *stored).unwrap_or_else(|| stored.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_person_has_an_own_batch_and_reaches_all_others() {
        let people = ["ana", "bob", "Ana", "a.b", "a b", "ana_", "ana__bob", "João", "李", &"x".repeat(64)];
        let names = ["sweep", "run__1", "_x"].map(|name| BatchName::new(name).unwrap());
        let batches = std::cell::RefCell::new(std::collections::BTreeMap::new());
        let owners = &|name: &BatchName| Vec::from_iter(batches.borrow().get(name).cloned());
        for name in &names {
            for person in people {
                let (stored, owner) = Naming { person, owners }.to_write(name).unwrap();
                assert_eq!((stored == *name, owner.as_str()), (person == "ana", person));
                assert_eq!(batches.borrow_mut().insert(stored, owner), None);
            }
        }
        for naming in people.map(|person| Naming { person, owners }) {
            for (stored, owner) in batches.borrow().iter() {
                let shown = naming.shown(stored);
                assert_eq!(names.contains(&shown), owner == naming.person);
                assert_eq!(naming.to_write(&shown), Some((stored.clone(), owner.clone())));
            }
        }
    }
}
