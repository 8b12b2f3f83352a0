//! `AFTER`: a job's dependencies, the jobs and batches that must succeed before it starts.

use crate::ServiceName;
use crate::batch_names::BatchAlias;
use crate::declaration::declare::{FieldValue, codec, maybe};
use crate::declaration::schema::{Schema, field};

/// The maximum number of names in `AFTER`. To depend on more jobs, name their batch.
pub const MAX_AFTER: usize = 32;

/// The key prefix of the shared values (`mutirao.open:NAME` or `mutirao.open:NAME:RUN`) that mark a batch as
/// incomplete.
pub const OPEN_PREFIX: &str = "mutirao.open:";

/// The dependencies of a job.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct After {
    /// `AFTER`: 1 to 32 job ids and batch names.
    pub names: Vec<ServiceName>,
    /// `AFTER_JOBS`: how many jobs `names` referred to when the master accepted this job. A master with a replica of
    /// this job does not start it if it knows fewer. A client's value is ignored.
    #[doc(hidden)]
    pub jobs: u64,
    /// `AFTER_METHODS`: patterns for the methods whose results the submitter may read; `None` allows all. A master that
    /// requires authentication takes them from the submitter's token.
    #[doc(hidden)]
    pub methods: Option<Vec<String>>,
    /// `TAKE`: up to 32 file patterns. If there are any, the job receives only the matching outputs of its
    /// dependencies.
    #[doc(hidden)]
    pub take: Vec<String>,
    /// `AFTER_ANY`: the subset of `names` whose jobs only need to finish, not succeed.
    #[doc(hidden)]
    pub any: Vec<ServiceName>,
    /// `AFTER_SEEN`: a digest of the dependency outputs that the job started with. A client's value is ignored.
    #[doc(hidden)]
    pub seen: Option<ServiceName>,
    /// `AFTER_AS`: the submitter's names for batches that are stored under different names. A lab's master adds it.
    #[doc(hidden)]
    pub aliases: Vec<BatchAlias>,
    /// `AFTER_EARLIER`: for a job in a project, the jobs and batches of the stages before `names`, whose files it gets
    /// too. A client's value is ignored.
    #[doc(hidden)]
    pub earlier: Vec<ServiceName>,
    /// `AFTER_EDITED`: marks of the outputs that the user has edited. The job keeps its own input in their place.
    #[doc(hidden)]
    pub edited: Vec<String>,
}

impl After {
    /// The value of [`JobOptions::after`](crate::JobOptions::after) for these jobs and batches. `None` if there are
    /// none.
    pub fn of(names: impl IntoIterator<Item = ServiceName>) -> Option<Box<After>> {
        After::with_any(names, [])
    }

    /// Like [`After::of`], but the job also waits for the jobs and batches in `any` to finish with any outcome. The job
    /// can read which ones failed in the file `after/NAME.failed`.
    pub fn with_any(
        names: impl IntoIterator<Item = ServiceName>,
        any: impl IntoIterator<Item = ServiceName>,
    ) -> Option<Box<After>> {
        let any = Vec::from_iter(any);
        let mut names = Vec::from_iter(names.into_iter().chain(any.iter().cloned()));
        names.sort();
        names.dedup();
        (!names.is_empty()).then(|| {
            let (take, aliases, earlier, edited) = Default::default();
            Box::new(After { names, any, jobs: 0, methods: None, take, seen: None, aliases, earlier, edited })
        })
    }

    /// Everything that the job waits for: `names`, and then `earlier`.
    #[doc(hidden)]
    pub fn awaited(&self) -> impl Iterator<Item = &ServiceName> {
        self.names.iter().chain(&self.earlier)
    }

    /// Whether the jobs of this name only need to finish. Whether an earlier stage must succeed is up to the next one.
    #[doc(hidden)]
    pub fn may_fail(&self, name: &ServiceName) -> bool {
        self.any.contains(name) || !self.names.contains(name)
    }

    /// The submitter's name for `batch`, if an alias is recorded.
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

    /// The expected format of `AFTER`, for error messages.
    #[doc(hidden)]
    pub const FORM: &str = "the id of a job or the name of a batch, or a list of at most 32 of them";

    /// An upper bound on the encoded size, in bytes.
    #[doc(hidden)]
    pub fn size(&self) -> usize {
        let texts = self
            .awaited()
            .chain(&self.any)
            .map(ServiceName::as_str)
            .chain(self.methods.iter().flatten().map(String::as_str));
        // Any character of a pattern may need an escape.
        let take: usize =
            self.take.iter().chain(&self.edited).map(|pattern| crate::Json::string(pattern).as_str().len() + 1).sum();
        let aliases = self.aliases.len() * (2 * crate::MAX_NAME_BYTES + 40);
        texts.map(|text| text.len() + 3).sum::<usize>() + take + aliases + 120
    }
}

codec! {
    /// `AFTER`, and the fields that the master adds to it.
    DependencyFields for Option<Box<After>> {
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
            "At most 32 patterns. With `AFTER`, the job gets only the files of its dependencies that they match.",
        )]))
        read(parts, key) {
            let names = parts.read_value(key, After::FORM, After::read_names)?.unwrap_or_default();
            let fits = |any: &Vec<ServiceName>| names.len() + any.iter().filter(|it| !names.contains(it)).count() <= MAX_AFTER;
            let any = parts.read_value("AFTER_ANY", After::FORM, |json| After::read_names(json).filter(fits))?;
            let Some(mut after) = After::with_any(names, any.unwrap_or_default()) else { return Ok(None) };
            after.seen = maybe(parts, "AFTER_SEEN")?;
            after.aliases = maybe(parts, "AFTER_AS")?.unwrap_or_default();
            after.earlier = maybe(parts, "AFTER_EARLIER")?.unwrap_or_default();
            after.edited = maybe(parts, "AFTER_EDITED")?.unwrap_or_default();
            after.jobs = maybe(parts, "AFTER_JOBS")?.unwrap_or_default();
            after.methods = maybe(parts, "AFTER_METHODS")?;
            let patterns = |json: &str| Vec::<String>::read_json(json).filter(|all| all.len() <= MAX_AFTER);
            after.take = parts.read_value("TAKE", "a list of at most 32 patterns", patterns)?.unwrap_or_default();
            Ok(Some(after))
        }
        write(after, key, object) {
            use crate::declaration::declare::{Codec, PlainCodec, Sparse};
            let Some(after) = after else { return object };
            // `AFTER` also lists the names in `AFTER_ANY`, because that is the stored form.
            let object = object.texts(key, after.names.iter().map(ServiceName::as_str));
            let object = <Sparse as Codec<Vec<ServiceName>>>::write(&after.any, "AFTER_ANY", object);
            let object = object.maybe("AFTER_SEEN", after.seen.as_ref().map(ServiceName::as_str));
            let object = <Sparse as Codec<Vec<BatchAlias>>>::write(&after.aliases, "AFTER_AS", object);
            let object = <Sparse as Codec<Vec<ServiceName>>>::write(&after.earlier, "AFTER_EARLIER", object);
            let object = <Sparse as Codec<Vec<String>>>::write(&after.edited, "AFTER_EDITED", object);
            let object = Sparse::write(&after.jobs, "AFTER_JOBS", object);
            let object = <Sparse as Codec<Vec<String>>>::write(&after.take, "TAKE", object);
            <PlainCodec as Codec<Option<Vec<String>>>>::write(&after.methods, "AFTER_METHODS", object)
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Body, decode};

    #[test]
    fn after_works_as_the_only_option_and_is_validated() {
        let names = |after: &str| {
            let line = format!(r#"{{"TASK":"SUBMIT","SERVICE":"s","AFTER":{after}}}"#);
            let Body::Submit(submission) = decode(line.as_bytes()).ok()?.body else { panic!("{line}") };
            Some(submission.options.after.map_or(0, |after| after.names.len()))
        };
        assert_eq!([r#""a""#, r#"["b","a","b"]"#, "[]"].map(names), [Some(1), Some(2), Some(0)]);
        assert_eq!(["7", r#"["../a"]"#, &format!("{:?}", ["a"; 33])].map(names), [None; 3]);
    }
}
