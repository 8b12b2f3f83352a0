//! `AFTER`: the jobs and batches that must have ended OK before a job starts, its *predecessors*.

use crate::ServiceName;
use crate::declaration::declare::{Value, codec, maybe};
use crate::declaration::schema::{Schema, field};
use crate::people::Alias;

/// The most names in `AFTER`. More jobs are named by their batch.
#[doc(hidden)]
pub const MAX_AFTER: usize = 32;

/// While a shared value `mutirao.open:NAME` or `mutirao.open:NAME:RUN` exists, the batch is not complete.
#[doc(hidden)]
pub const OPEN_PREFIX: &str = "mutirao.open:";

/// The beginning of the reason of a job whose predecessors have not all ended yet.
#[doc(hidden)]
pub const WAITS_FOR_OTHERS: &str = "waits for other jobs: ";

/// The beginning of the reason of a job that stays held until somebody runs a failed predecessor again.
#[doc(hidden)]
pub const WAITS_FOR_RETRY: &str = "waits for a retry: ";

/// What a job waits for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct After {
    /// `AFTER`: 1 to 32 ids of jobs and names of batches.
    pub names: Vec<ServiceName>,
    /// `AFTER_JOBS`: how many jobs the names stood for when the master accepted the job. A master with a copy of the
    /// job sees by this whether it has all of them. The value of a client is ignored.
    #[doc(hidden)]
    pub jobs: u64,
    /// `AFTER_METHODS`: the patterns of the methods whose results the submitter may read; `None` for all. A protected
    /// master takes them from the token.
    #[doc(hidden)]
    pub methods: Option<Vec<String>>,
    /// `TAKE`: at most 32 patterns. If there are any, the job gets only the files of its predecessors that they match.
    #[doc(hidden)]
    pub take: Vec<String>,
    /// `AFTER_ANY`: those of the names whose jobs may end in any way.
    #[doc(hidden)]
    pub any: Vec<ServiceName>,
    /// `AFTER_SEEN`: a digest of the outputs with which the job has started. The value of a client is ignored.
    #[doc(hidden)]
    pub seen: Option<ServiceName>,
    /// `AFTER_AS`: how the submitter has named batches that are stored under other names. The master of a lab adds it.
    #[doc(hidden)]
    pub aliases: Vec<Alias>,
}

impl After {
    /// The value of [`JobOptions::after`](crate::JobOptions::after) for these jobs and batches. `None` if there are
    /// none.
    pub fn of(names: impl IntoIterator<Item = ServiceName>) -> Option<Box<After>> {
        After::with_any(names, [])
    }

    /// Like [`After::of`], and the job also waits until the jobs and batches of `any` have ended in any way. It finds
    /// those that have failed in `after/NAME.failed`.
    pub fn with_any(
        names: impl IntoIterator<Item = ServiceName>,
        any: impl IntoIterator<Item = ServiceName>,
    ) -> Option<Box<After>> {
        let any = Vec::from_iter(any);
        let mut names = Vec::from_iter(names.into_iter().chain(any.iter().cloned()));
        names.sort();
        names.dedup();
        (!names.is_empty()).then(|| {
            Box::new(After { names, any, jobs: 0, methods: None, take: Vec::new(), seen: None, aliases: Vec::new() })
        })
    }

    /// The name that the submitter has used for this one of the `names`, if it is recorded.
    #[doc(hidden)]
    pub fn alias_of(&self, batch: &ServiceName) -> Option<&ServiceName> {
        self.aliases.iter().find(|alias| alias.batch == *batch).map(|alias| &alias.name)
    }

    /// Reads the JSON of `AFTER`: one name, or a list of names. `None` if it is not [`After::FORM`].
    #[doc(hidden)]
    pub fn read_names(json: &str) -> Option<Vec<ServiceName>> {
        let names = ServiceName::read_json(json).map(|name| vec![name]).or_else(|| Vec::read_json(json));
        names.filter(|names| names.len() <= MAX_AFTER)
    }

    /// What `AFTER` must be, for error messages.
    #[doc(hidden)]
    pub const FORM: &str = "the id of a job or the name of a batch, or a list of at most 32 of them";

    /// An upper estimate of the bytes that it takes in a line.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        let texts = self
            .names
            .iter()
            .chain(&self.any)
            .map(ServiceName::as_str)
            .chain(self.methods.iter().flatten().map(String::as_str));
        // Any character of a pattern may need an escape.
        let take: usize = self.take.iter().map(|pattern| crate::Json::string(pattern).as_str().len() + 1).sum();
        let aliases = self.aliases.len() * (2 * crate::MAX_NAME_BYTES + 40);
        texts.map(|text| text.len() + 3).sum::<usize>() + take + aliases + 80
    }
}

codec! {
    /// `AFTER`, and the fields that the master adds to it.
    Predecessors for Option<Box<After>> {
        schema(Schema::Flat(&[field(
            "AFTER",
            Schema::Optional(&Schema::Either(&[ServiceName::SCHEMA, Vec::<ServiceName>::SCHEMA])),
            "At most 32 ids of jobs and names of batches. The job is held until they have ended OK, and gets their outputs.",
        ), field(
            "AFTER_ANY",
            Schema::Optional(&Schema::Either(&[ServiceName::SCHEMA, Vec::<ServiceName>::SCHEMA])),
            "Like `AFTER`, but these jobs may end in any way. Both together have at most 32 names.",
        ), field(
            "TAKE",
            Schema::Optional(&Vec::<String>::SCHEMA),
            "At most 32 patterns. With `AFTER`, the job gets only the files of its predecessors that they match.",
        )]))
        read(parts, key) {
            let names = parts.read_value(key, After::FORM, After::read_names)?.unwrap_or_default();
            let fits = |any: &Vec<ServiceName>| names.len() + any.iter().filter(|it| !names.contains(it)).count() <= MAX_AFTER;
            let any = parts.read_value("AFTER_ANY", After::FORM, |json| After::read_names(json).filter(fits))?;
            let Some(mut after) = After::with_any(names, any.unwrap_or_default()) else { return Ok(None) };
            after.seen = maybe(parts, "AFTER_SEEN")?;
            after.aliases = maybe(parts, "AFTER_AS")?.unwrap_or_default();
            after.jobs = maybe(parts, "AFTER_JOBS")?.unwrap_or_default();
            after.methods = maybe(parts, "AFTER_METHODS")?;
            let patterns = |json: &str| Vec::<String>::read_json(json).filter(|all| all.len() <= MAX_AFTER);
            after.take = parts.read_value("TAKE", "a list of at most 32 patterns", patterns)?.unwrap_or_default();
            Ok(Some(after))
        }
        write(after, key, object) {
            use crate::declaration::declare::{Codec, Plain, Sparse};
            let Some(after) = after else { return object };
            // `AFTER` has all names, so an earlier release that finds the job on its disk waits for them too.
            let object = object.texts(key, after.names.iter().map(ServiceName::as_str));
            let object = <Sparse as Codec<Vec<ServiceName>>>::write(&after.any, "AFTER_ANY", object);
            let object = object.maybe("AFTER_SEEN", after.seen.as_ref().map(ServiceName::as_str));
            let object = <Sparse as Codec<Vec<Alias>>>::write(&after.aliases, "AFTER_AS", object);
            let object = Sparse::write(&after.jobs, "AFTER_JOBS", object);
            let object = <Sparse as Codec<Vec<String>>>::write(&after.take, "TAKE", object);
            <Plain as Codec<Option<Vec<String>>>>::write(&after.methods, "AFTER_METHODS", object)
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Body, decode};

    #[test]
    fn after_is_read_also_as_the_only_option_and_a_wrong_one_is_refused() {
        let names = |after: &str| {
            let line = format!(r#"{{"TASK":"SUBMIT","SERVICE":"s","AFTER":{after}}}"#);
            let Body::SubmitWith(with) = decode(line.as_bytes()).ok()?.body else { return Some(0) };
            Some(with.options.after?.names.len())
        };
        assert_eq!([r#""a""#, r#"["b","a","b"]"#, "[]"].map(names), [Some(1), Some(2), Some(0)]);
        assert_eq!(["7", r#"["../a"]"#, &format!("{:?}", ["a"; 33])].map(names), [None; 3]);
    }
}
