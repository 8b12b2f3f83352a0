//! Resource requirements of jobs and resources of workers: slots, memory, and named resources such as `gpu=2`.
//!
//! A name may have no count. On a worker it is then a tag, which any number of jobs can require. A job that gives no
//! count takes one unit if the worker counts that resource, and nothing otherwise.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::command::ImpliedNeeds;
use super::gpus::{GPU, Gpu};
use super::software::ShellFeatures;
use crate::declaration::codecs::InRange;
use crate::declaration::declare::{Codec, Declared, FieldValue, Flat, NodeName, PlainCodec, Sparse, codec, declare};
use crate::declaration::parts::{FieldError, JsonParts};
use crate::declaration::schema::Schema;
use crate::encode::ObjectWriter;
use crate::{Attempt, InvalidInput, JobOptions, MAX_QUOTE, MAX_SLOTS, MAX_TERM, MAX_WAIT, ServiceName, Submit, quote};

/// The maximum number of named resources that one job can require.
pub const MAX_NEEDED: usize = 8;
/// The maximum number of named resources on one worker.
pub const MAX_WORKER_RESOURCES: usize = 32;
/// The maximum count of a named resource. A job is told the index of each unit that it gets.
pub const MAX_COUNT: u32 = 1024;
/// The maximum memory of a job or worker, in bytes: 2^53 - 1, the largest integer that all JSON parsers read exactly.
pub const MAX_MEMORY: u64 = MAX_TERM;

/// Whether a resource name is one of those that are ignored. Stored jobs and bundles have them, and clients may send
/// them, for what [`ImpliedNeeds`] now derives.
pub fn is_ignored_name(name: &str) -> bool {
    name.starts_with("mutirao-")
}

/// A sorted list of at most `MOST` lower-case resource names, each with an optional count. Encoded as
/// `["gpu=2","linux"]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NamedAmounts<const MOST: usize>(Vec<(ServiceName, Option<u32>)>);

impl<const MOST: usize> NamedAmounts<MOST> {
    /// Adds `NAME` or `NAME=COUNT`, unless the name is [ignored](is_ignored_name).
    ///
    /// # Errors
    /// Fails without adding anything if `text` is malformed, the name is a duplicate, or the list is full.
    pub fn add(&mut self, text: &str) -> Result<(), InvalidInput> {
        let wrong = |what: &str| format!("`{}` {what}", quote(text, MAX_QUOTE));
        let (name, count) = text.split_once('=').map_or((text, None), |(name, count)| (name, Some(count)));
        let name = ServiceName::new(name.to_ascii_lowercase())
            .ok_or_else(|| wrong("is not NAME or NAME=COUNT; expected a name of 1 to 64 letters, digits, _ and -"))?;
        if is_ignored_name(name.as_str()) {
            return Ok(());
        }
        if matches!(name.as_str(), "slots" | "memory") {
            return Err(wrong(&format!("has a reserved name; use --{name} instead")).into());
        }
        let parse = |count: &str| count.parse().ok().filter(|count| (1..=MAX_COUNT).contains(count));
        let count = count.map(|count| parse(count).ok_or_else(|| wrong("has a bad count; expected 1 to 1024")));
        match self.0.binary_search_by(|(known, _)| known.cmp(&name)) {
            Ok(_) => return Err(wrong("repeats a name; expected each name once").into()),
            Err(_) if self.0.len() >= MOST => {
                return Err(wrong(&format!("is one name too many; expected at most {MOST} resources")).into());
            }
            Err(at) => self.0.insert(at, (name, count.transpose()?)),
        }
        Ok(())
    }

    /// The names with their counts.
    pub fn all(&self) -> &[(ServiceName, Option<u32>)] {
        &self.0
    }

    /// Removes a name, if the list has it.
    pub fn remove(&mut self, name: &str) {
        self.0.retain(|(own, _)| own.as_str() != name);
    }

    /// Sets the count of a name, or removes the name if `count` is zero. Does nothing if the list is full.
    pub fn set_count(&mut self, name: &str, count: usize) {
        self.remove(name);
        _ = self.add(&format!("{name}={count}"));
    }

    /// A copy with the counts replaced by `counts`, in order. Names whose count is zero are dropped.
    pub fn reduced_to(&self, counts: &[u32]) -> NamedAmounts<MOST> {
        let left = self.0.iter().zip(counts).filter(|(_, left)| **left > 0);
        NamedAmounts(left.map(|((name, count), left)| (name.clone(), count.and(Some(*left)))).collect())
    }

    fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, count)| count.map_or_else(|| name.to_string(), |count| format!("{name}={count}")))
    }
}

/// The codec of [`NamedAmounts`]. The field is left out if there are none.
struct AmountList;

impl<const MOST: usize> Codec<NamedAmounts<MOST>> for AmountList {
    const SCHEMA: Schema = Schema::Optional(&Schema::List(&Schema::Text(
        "^[A-Za-z0-9_-]{1,64}(=0*([1-9][0-9]{0,2}|10[01][0-9]|102[0-4]))?$",
        "gpu=1",
    )));

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<NamedAmounts<MOST>, FieldError> {
        let texts = parts.read_value(key, "a list such as [\"gpu=1\",\"linux\"]", Vec::<String>::read_json)?;
        let mut amounts = NamedAmounts::default();
        texts.iter().flatten().try_for_each(|text| amounts.add(text)).map_err(|why| FieldError::bad(key, why))?;
        Ok(amounts)
    }

    fn write<'o>(amounts: &NamedAmounts<MOST>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        <Sparse as Codec<Vec<String>>>::write(&amounts.texts().collect(), key, object)
    }
}

declare! {
    /// The [`Needs`] that a client states.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct NeedsFields {
        /// `SLOTS`: how many slots of one worker the job takes. Default 1.
        pub slots: Option<u32> = "SLOTS" as InRange<1, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: the bytes reserved for the job. A command that uses more is stopped.
        pub memory: Option<u64> = "MEMORY" as InRange<1, MAX_MEMORY>,
        /// `NEEDS`: at most 8 named resources that the worker must have, each as `NAME` or `NAME=COUNT`.
        pub named: NamedAmounts<MAX_NEEDED> = "NEEDS" as AmountList,
        /// `GPU_MEMORY`: the bytes reserved for the job on each of its GPUs, which it may share with other such jobs.
        /// The job gets one GPU, unless `NEEDS` asks for more.
        pub gpu_memory: Option<u64> = "GPU_MEMORY" as InRange<1, MAX_MEMORY>,
    }

    /// The content of [`Needs`].
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct AllNeeds {
        /// What the client has stated.
        pub stated: NeedsFields = "" as Flat,
        /// `IMPLIED`: what the job's master has derived.
        pub implied: ImpliedNeeds = "IMPLIED" as Sparse,
    }

    /// A worker's resources other than slots, and its lending policy. A worker that reports none gets only plain jobs.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct WorkerResources {
        /// `MEMORY` in bytes.
        pub memory: u64 = "MEMORY",
        /// `NAMED`: the worker's named resources.
        pub named: NamedAmounts<MAX_WORKER_RESOURCES> = "NAMED" as AmountList,
        /// `SHELL`: present if the worker has the built-in `shell` service.
        pub shell: Option<ShellFeatures> = "SHELL",
        /// `TERMS`: the worker supports lending policies, so its master must tell it which jobs are guests.
        pub terms: bool = "TERMS" as Sparse,
        /// `NOT_LENT`: why the worker is not accepting guests at the moment.
        pub not_lent: Option<String> = "NOT_LENT",
        /// `LEND_SLOTS`: the maximum number of slots that all masters outside the worker's lab may use together.
        /// Default: all slots.
        pub lend_slots: Option<u32> = "LEND_SLOTS",
        /// `TRUSTED_CIRCLES`: the circles whose members get the access that the worker's owner has granted to invited
        /// neighbours.
        pub trusted_circles: Vec<String> = "TRUSTED_CIRCLES" as Sparse,
        /// `OWNERS`: set if the worker is a desktop. Its lending policy then applies to the jobs of everyone except
        /// these users.
        pub owners: Option<Vec<String>> = "OWNERS",
        /// `FREE_CORES`: the number of cores that the owner's programs leave free for sandboxed guests. Omitted if all
        /// are free.
        pub free_cores: Option<u32> = "FREE_CORES",
        /// `CHECKPOINTS`: the worker supports `CHECKPOINT` and `STOP_WITHIN_MS`.
        pub checkpoints: bool = "CHECKPOINTS" as Sparse,
        /// `RAISE`: the worker can raise the limits of a running attempt.
        pub raises: bool = "RAISE" as Sparse,
        /// `SERIES`: the worker keeps jobs that are sent ahead.
        pub series: bool = "SERIES" as Sparse,
        /// `TIME`: the worker's remaining time for jobs, if it has a time limit.
        pub time: Option<super::time_left::TimeLeft> = "TIME",
        /// `TEMPORARY`: the worker will exit by itself, or runs in a Slurm allocation, so nobody should miss it.
        pub is_temporary: bool = "TEMPORARY" as Sparse,
        /// `LOW_DISK`: the bytes that were free when the disk of the worker's state became nearly full. Omitted while
        /// that disk has enough space.
        pub low_disk: Option<u64> = "LOW_DISK",
        /// `CACHES`: what the worker's caches hold. Omitted while they are empty.
        pub caches: Option<crate::doctor::CacheSizes> = "CACHES",
        /// `TAG`: a display label, 1 to 64 bytes.
        pub tag: Option<String> = "TAG" as NodeName,
        /// `GPUS`: the worker's GPUs, by unit. The worker then supports `GPU_MEMORY`, and its master chooses the GPUs.
        pub gpus: Vec<Gpu> = "GPUS" as Sparse,
        /// `GPUS_DETECTED`: the worker's owner has not declared its GPUs, so neighbours get none of them.
        pub are_gpus_detected: bool = "GPUS_DETECTED" as Sparse,
        /// `GPU_SLOTS`: the worker's owner has not set its number of slots, so it has an extra one for each of its
        /// `GPUS`, which only jobs with a GPU may take.
        pub has_gpu_slots: bool = "GPU_SLOTS" as Sparse,
    }

    /// `{"TASK":"NEEDS",...}`: the resources that the next `JOB` on this link takes on the worker. There is no answer.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AttemptNeeds {
        /// The attempt that the needs apply to.
        pub attempt: Attempt = "" as Flat,
        /// `GUEST`: the job belongs to another master.
        pub is_guest: bool = "GUEST" as Sparse,
        /// `CIRCLE`: the circle of labs to which the guest's master belongs, if that is what makes it a neighbour.
        pub circle: Option<String> = "CIRCLE",
        /// `USER`: the job's owner. This may also be sent after the `JOB`.
        pub user: Option<String> = "USER",
        /// `TIMEOUT_MS`: if present, the attempt is already running, and its limits are raised to this timeout and to
        /// `MEMORY`.
        pub timeout: Option<std::time::Duration> = "TIMEOUT_MS",
        /// The resources that the job takes.
        pub needs: Needs = "SLOTS" | "MEMORY" | "NEEDS" | "GPU_MEMORY" as PlacementNeeds,
        /// `GPUS`: the units of the GPUs that the job gets. Default: the worker chooses.
        pub gpus: Vec<u32> = "GPUS" as Sparse,
        /// `SERIES`: the number of the series that `STEP` is about.
        pub series: Option<u64> = "SERIES",
        /// `STEP`: what to do with the attempt in that series. Only with `WAIT` does a `JOB` follow.
        pub step: Option<super::series::SeriesStep> = "STEP",
    }
}

impl AttemptNeeds {
    /// The announcement of one of the master's own jobs that takes one slot.
    pub fn plain(attempt: Attempt) -> AttemptNeeds {
        AttemptNeeds {
            attempt,
            is_guest: false,
            circle: None,
            user: None,
            timeout: None,
            needs: Needs::default(),
            gpus: Vec::new(),
            series: None,
            step: None,
        }
    }
}

/// A job's resource requirements. The default is one slot on any worker. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Needs(Option<Arc<AllNeeds>>);

impl Needs {
    fn new(stated: NeedsFields, implied: ImpliedNeeds) -> Needs {
        let all = AllNeeds { stated, implied };
        Needs((all != AllNeeds::default()).then(|| Arc::new(all)))
    }

    fn from_fields(fields: NeedsFields) -> Needs {
        Needs::new(fields, ImpliedNeeds::default())
    }

    fn with_fields(&self, fields: NeedsFields) -> Needs {
        Needs::new(fields, self.implied())
    }

    #[inline]
    fn stated(&self) -> Option<&NeedsFields> {
        self.0.as_deref().map(|all| &all.stated)
    }

    /// What the job's command and options require. Only the result of [`Needs::for_job`] has any.
    #[doc(hidden)]
    #[inline]
    pub fn implied(&self) -> ImpliedNeeds {
        self.0.as_ref().map_or_else(ImpliedNeeds::default, |all| all.implied)
    }

    /// Whether one slot was requested explicitly. Unlike the default of one slot, that limits a command's number of
    /// threads.
    #[doc(hidden)]
    #[inline]
    pub fn has_explicit_single_slot(&self) -> bool {
        self.stated().is_some_and(|fields| fields.slots == Some(1))
    }

    /// These needs normalised for placement, where an explicit single slot is the same as the default.
    fn for_placement(&self) -> Needs {
        if self.has_explicit_single_slot() {
            self.with_fields(NeedsFields { slots: None, ..self.fields() })
        } else {
            self.clone()
        }
    }

    pub(crate) fn fields(&self) -> NeedsFields {
        self.stated().cloned().unwrap_or_default()
    }

    /// Sets the number of slots, all on one worker. A master accepts 1 to 1024.
    #[must_use]
    pub fn with_slots(self, slots: u32) -> Needs {
        self.with_fields(NeedsFields { slots: Some(slots), ..self.fields() })
    }

    /// Sets the memory in bytes. A master accepts 1 to 2^53 - 1.
    #[must_use]
    pub fn with_memory(self, bytes: u64) -> Needs {
        self.with_fields(NeedsFields { memory: Some(bytes), ..self.fields() })
    }

    /// Returns a copy with the memory requirement set, in bytes, or cleared.
    #[doc(hidden)]
    #[must_use]
    pub fn with_memory_or_none(&self, memory: Option<u64>) -> Needs {
        self.with_fields(NeedsFields { memory, ..self.fields() })
    }

    /// Sets the memory in bytes that the job needs on a GPU, which it may then share with other such jobs. A master
    /// accepts 1 to 2^53 - 1.
    #[must_use]
    pub fn with_gpu_memory(self, bytes: u64) -> Needs {
        self.with_fields(NeedsFields { gpu_memory: Some(bytes), ..self.fields() })
    }

    /// Returns a copy that takes its GPUs whole, whatever their size.
    #[doc(hidden)]
    #[must_use]
    pub fn with_whole_gpus(&self) -> Needs {
        if self.gpu_memory().is_none() {
            return self.clone();
        }
        let mut fields = NeedsFields { gpu_memory: None, ..self.fields() };
        fields.named.set_count(GPU, self.gpu_count() as usize);
        self.with_fields(fields)
    }

    /// Replaces the named resources. Each is `NAME` or `NAME=COUNT`.
    ///
    /// # Errors
    /// Fails if an entry is malformed, a count is not 1 to 1024, a name is repeated, or there are more than 8.
    pub fn with_named(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Needs, String> {
        let mut named = NamedAmounts::default();
        texts.into_iter().try_for_each(|text| named.add(text.as_ref()))?;
        Ok(self.with_fields(NeedsFields { named, ..self.fields() }))
    }

    /// Returns a copy that also requires `name`. `None` if that would be too many names.
    #[doc(hidden)]
    pub fn with_name(&self, name: &str) -> Option<Needs> {
        let mut fields = self.fields();
        let has_name = self.named().iter().any(|(own, _)| own.as_str() == name);
        (has_name || fields.named.add(name).is_ok()).then(|| self.with_fields(fields))
    }

    /// How many slots the job takes.
    #[inline]
    pub fn slots(&self) -> u32 {
        self.stated().and_then(|fields| fields.slots).unwrap_or(1)
    }

    /// The memory reserved for the job, in bytes, if any.
    pub fn memory(&self) -> Option<u64> {
        self.stated()?.memory
    }

    /// The memory reserved for the job on each of its GPUs, in bytes. `None` if it needs no GPU, or whole ones.
    pub fn gpu_memory(&self) -> Option<u64> {
        self.stated()?.gpu_memory
    }

    /// How many GPUs the job needs, whole or in part.
    #[doc(hidden)]
    pub fn gpu_count(&self) -> u32 {
        let stated = self.named().iter().find(|(name, _)| name.as_str() == GPU);
        stated.map_or(self.gpu_memory().is_some().into(), |(_, count)| count.unwrap_or(1))
    }

    /// The required named resources in lower case, each with its optional count.
    pub fn named(&self) -> &[(ServiceName, Option<u32>)] {
        self.stated().map_or(&[], |fields| fields.named.all())
    }

    /// Whether any worker can run the job, including third-party ones.
    #[doc(hidden)]
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.0.is_none()
    }

    /// Whether the job requires several slots, memory, a named resource, or the built-in `shell` service.
    #[doc(hidden)]
    #[inline]
    pub fn is_large(&self) -> bool {
        self.0.as_deref().is_some_and(|AllNeeds { stated, implied }| {
            let NeedsFields { slots, memory, named, gpu_memory } = stated;
            slots.unwrap_or(1) != 1
                || memory.is_some()
                || gpu_memory.is_some()
                || !named.all().is_empty()
                || implied.shell
        })
    }

    /// The needs by which a job is placed: those that it states, and its [`ImpliedNeeds`]. It reads a command's `PARAMS`.
    /// A job that is not [plain](is_plain_job) needs a worker that reports its [`WorkerResources`].
    #[doc(hidden)]
    #[inline]
    pub fn for_job(submit: &Submit, options: Option<&JobOptions>) -> Needs {
        let implied = ImpliedNeeds::of_job(submit, options);
        match options {
            _ if implied != ImpliedNeeds::default() => {
                Needs::new(options.map(|options| options.needs.for_placement().fields()).unwrap_or_default(), implied)
            }
            Some(options) if options.needs.is_large() => options.needs.for_placement(),
            // Any worker can stop a job.
            Some(options) if options.preemptible => {
                Needs::for_job(submit, Some(&JobOptions { preemptible: false, ..options.clone() }))
            }
            _ if is_plain_job(submit.timeout, options) => Needs::default(),
            _ => Needs(Some(Arc::default())),
        }
    }
}

/// Whether a job with this time limit and these options asks nothing of its worker beyond running it for up to a day.
pub fn is_plain_job(timeout: Option<Duration>, options: Option<&JobOptions>) -> bool {
    let asks_for_more = |options: &JobOptions| {
        options.needs.is_large()
            || options.after.is_some()
            || options.files.as_ref().is_some_and(|set| !super::files::is_optional(set.as_str()))
            || options.checkpoint.is_some()
            || options.stop_within.is_some()
            || options.preemptible
    };
    timeout <= Some(MAX_WAIT) && !options.is_some_and(asks_for_more)
}

/// Formats the needs, for example as `4 slots, 8 GiB of memory, gpu=1`.
impl fmt::Display for Needs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NeedsFields { slots, memory, mut named, gpu_memory } = self.fields();
        if gpu_memory.is_some() && self.gpu_count() == 1 {
            named.remove(GPU);
        }
        let slots = slots.filter(|slots| *slots > 1).map(|slots| format!("{slots} slots"));
        let memory = memory.map(|bytes| format!("{} of memory", size_text(bytes)));
        let gpu_memory = gpu_memory.map(|bytes| format!("{} of GPU memory", size_text(bytes)));
        let mut parts: Vec<String> = slots.into_iter().chain(memory).chain(gpu_memory).chain(named.texts()).collect();
        // Beside stated needs, name only the one that many workers lack.
        if parts.is_empty() || self.implied().own_path {
            parts.extend(self.implied().text().map(str::to_owned));
        }
        f.write_str(&if parts.is_empty() { "1 slot".to_owned() } else { parts.join(", ") })
    }
}

/// Formats the resources in the syntax of `--has`, for example `memory=16G gpu=2`.
impl fmt::Display for WorkerResources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "memory={}", size_text(self.memory))?;
        // List glibc last: it is the least interesting, but would sort before `gpu`.
        let (library, others): (Vec<_>, Vec<_>) =
            self.named.texts().partition(|text| text.starts_with(super::conda::GLIBC));
        others.iter().chain(&library).try_for_each(|text| write!(f, " {text}"))
    }
}

/// Formats a size as on the command line, rounded down to a tenth of the unit: `512M`, `15.5G`.
pub fn size_text(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((0, "B"));
    let tenths = (u128::from(bytes) * 10) >> shift;
    match tenths % 10 {
        0 => format!("{}{unit}", tenths / 10),
        tenth => format!("{}.{tenth}{unit}", tenths / 10),
    }
}

codec! {
    /// A codec that flattens [`Needs`] into the message, and treats an explicit `"SLOTS":1` as the default.
    PlacementNeeds for Needs {
        schema(Schema::Flat(NeedsFields::FIELDS))
        read(parts, _) { NeedsFields::read(parts).map(|fields| Needs::from_fields(fields).for_placement()) }
        write(needs, key, object) { SubmittedNeeds::write(&needs.for_placement(), key, object) }
    }

    /// The flattened needs of a job as submitted, which preserve an explicit `"SLOTS":1`.
    SubmittedNeeds for Needs {
        schema(Schema::Flat(NeedsFields::FIELDS))
        read(parts, _) { NeedsFields::read(parts).map(Needs::from_fields) }
        write(needs, _, object) {
            match needs.stated() {
                Some(fields) => fields.write(object),
                None => object,
            }
        }
    }

    /// [`Needs`] as a nested object, omitted if any worker will do. An empty object requires a worker that reports its
    /// [`WorkerResources`].
    NestedNeeds for Needs {
        read(parts, key) { Ok(Needs(<PlainCodec as Codec<Option<AllNeeds>>>::read(parts, key)?.map(Arc::new))) }
        write(needs, key, object) {
            <PlainCodec as Codec<Option<AllNeeds>>>::write(&needs.0.as_deref().cloned(), key, object)
        }
    }

    /// `HAS` of a worker. One that cannot be read counts as absent, so that the worker still gets plain jobs.
    LenientResources for Option<Box<WorkerResources>> {
        schema(<PlainCodec as Codec<Option<WorkerResources>>>::SCHEMA)
        read(parts, key) { Ok(parts.value(key)?.and_then(WorkerResources::read_json).map(Box::new)) }
        write(resources, key, object) {
            match resources {
                Some(resources) => <PlainCodec as Codec<WorkerResources>>::write(resources, key, object),
                None => object,
            }
        }
    }
}

impl WorkerResources {
    /// Whether members of this circle get the access that the worker's owner has granted to invited neighbours.
    pub fn trusts(&self, circle: &str) -> bool {
        self.trusted_circles.iter().any(|trusted| trusted == circle)
    }

    /// Removes what can wait until the master is known to be native: the GPUs, the features of `shell`,
    /// and with either of these two, or if the rest exceeds `max_bytes` as JSON, the named resources. Returns whether
    /// anything was removed.
    pub fn shorten(&mut self, max_bytes: usize) -> bool {
        let had_gpus = !std::mem::take(&mut self.gpus).is_empty();
        let had_shell = self.shell.take().is_some();
        if had_gpus {
            self.are_gpus_detected = false;
        }
        // A master takes the named resources for the sign that the report is complete. It would otherwise place jobs by
        // the count of GPUs before it knows them, and tell users that software is missing.
        let drops_names = had_gpus || had_shell || self.json_text().len() > max_bytes;
        if drops_names {
            self.named = Default::default();
        }
        drops_names
    }

    /// Whether the worker is a desktop whose lending policy applies to this user's jobs.
    pub fn covers(&self, user: &str) -> bool {
        self.owners.as_ref().is_some_and(|owners| owners.iter().all(|owner| owner != user))
    }
}

/// The resources that a worker has granted to a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ResourceGrant {
    /// The job's resource requirements.
    pub needs: Needs,
    /// The indexes, from 0, of the granted units of each counted resource.
    pub units: Vec<(ServiceName, Vec<u32>)>,
    /// Whether the command runs at the lowest priority.
    pub is_low_priority: bool,
}

#[cfg(test)]
mod tests {
    use crate::{Body, decode, encode};

    fn round_trip(line: &str) -> (Body, String) {
        let message = decode(line.as_bytes()).unwrap();
        let mut written = Vec::new();
        encode(&message, &mut written);
        assert_eq!(decode(written.trim_ascii_end()).unwrap(), message);
        (message.body, String::from_utf8(written).unwrap())
    }

    #[test]
    fn a_job_is_plain_unless_an_option_concerns_its_worker() {
        let is_plain = |fields: &str| match round_trip(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"a",{fields}}}"#)).0 {
            Body::Submit(submission) => super::is_plain_job(submission.submit.timeout, submission.stated_options()),
            other => panic!("{other:?}"),
        };
        assert!(is_plain(r#""BATCH":"b","TIMEOUT_MS":86400000,"SLOTS":1"#));
        for field in [
            r#""AFTER":"a""#,
            r#""AFTER_ANY":"b""#,
            r#""FILES":"a""#,
            r#""TIMEOUT_MS":86400001"#,
            r#""CHECKPOINT":"a""#,
            r#""STOP_WITHIN_MS":100"#,
            r#""PREEMPTIBLE":true"#,
        ] {
            assert!(!is_plain(field), "{field}");
        }
    }

    #[test]
    fn each_field_of_a_submit_is_read_and_one_slot_is_plain() {
        let submit = |fields: &str| round_trip(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"a",{fields}}}"#)).0;
        for (fields, text) in [
            (r#""SLOTS":4"#, "4 slots"),
            (r#""MEMORY":1610612736"#, "1.5G of memory"),
            (r#""GPU_MEMORY":10737418240"#, "10G of GPU memory"),
            (r#""NEEDS":["linux","GPU=2"]"#, "gpu=2, linux"),
        ] {
            let Body::Submit(submission) = submit(fields) else { panic!("{fields} is ignored") };
            assert_eq!(submission.options.needs.to_string(), text);
            assert!(submission.submit.ignored.is_none() && !super::is_plain_job(None, Some(&submission.options)));
        }
        assert!(matches!(submit(r#""NEEDS":[]"#), Body::Submit(job) if job.stated_options().is_none()));
        let Body::Submit(one) = submit(r#""SLOTS":1"#) else { panic!("the slot is forgotten") };
        assert!(
            one.options.needs.has_explicit_single_slot()
                && super::Needs::for_job(&one.submit, Some(&one.options)).is_plain()
        );
    }

    #[test]
    fn bad_needs_are_refused_and_never_dropped() {
        for fields in [
            r#""SLOTS":0"#,
            r#""MEMORY":"much""#,
            r#""GPU_MEMORY":0"#,
            r#""NEEDS":"gpu""#,
            r#""NEEDS":["gpu=0"]"#,
            r#""NEEDS":["gpu","GPU=1"]"#,
            r#""NEEDS":["memory=5"]"#,
            r#""NEEDS":["a","b","c","d","e","f","g","h","i"]"#,
        ] {
            assert!(decode(format!(r#"{{"TASK":"SUBMIT","SERVICE":"a",{fields}}}"#).as_bytes()).is_err(), "{fields}");
        }
    }

    #[test]
    fn worker_resources_are_sent_in_a_separate_field() {
        let fields = r#""HAS":{"MEMORY":1024,"NAMED":["gpu=2"]},"SERVICES":["a"]"#;
        let (body, line) = round_trip(&format!(r#"{{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":2,{fields}}}"#));
        assert!(line.contains(fields), "{line}");
        let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
        let native = alive.native.unwrap();
        assert_eq!((native.resources.unwrap().to_string().as_str(), native.services.len()), ("memory=1K gpu=2", 1));
    }

    #[test]
    fn ignored_names_neither_count_nor_restrict_a_job() {
        let needs = r#"["mutirao-setup","a","b","c","d","e","f","g","h","Mutirao-own-path"]"#;
        let (body, line) = round_trip(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"shell","NEEDS":{needs}}}"#));
        let Body::Submit(submission) = body else { panic!("{body:?}") };
        assert!(!line.contains("mutirao-"), "{line}");
        assert_eq!(
            super::Needs::for_job(&submission.submit, Some(&submission.options)).to_string(),
            "a, b, c, d, e, f, g, h"
        );
    }

    #[test]
    fn implied_needs_reach_a_lender_and_cannot_be_submitted() {
        let params = r#"{"project":{"root":"/a","needs_own_path":true}}"#;
        let fields = format!(r#""PARAMS":{params},"NEEDS":["a"],"IMPLIED":{{"CONDA":true}}"#);
        let body = decode(format!(r#"{{"TASK":"SUBMIT","SERVICE":"shell",{fields}}}"#).as_bytes()).unwrap().body;
        let Body::Submit(submission) = body else { panic!("{body:?}") };
        assert_eq!(submission.options.needs.implied(), Default::default());
        let needs = super::Needs::for_job(&submission.submit, Some(&submission.options)).with_memory(1024);
        assert_eq!(needs.to_string(), "1K of memory, a, a worker that can show the project at its own path");
        let sent = super::FieldValue::json_text(needs.0.as_deref().unwrap());
        assert_eq!(sent, r#"{"MEMORY":1024,"NEEDS":["a"],"IMPLIED":{"SHELL":true,"OWN_PATH":true}}"#);
    }
}
