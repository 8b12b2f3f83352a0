//! What a job needs and what a worker has: slots, memory, and named amounts such as `gpu=2`.
//!
//! A name may stand without a count. A worker then has it as a property, which any number of jobs can ask for. A job
//! then takes one if the worker counts the name, and nothing if it does not.

use std::fmt;
use std::sync::Arc;

use super::checkpoint;
use crate::declaration::codecs::{Offers, Within};
use crate::declaration::declare::{Codec, Declared, Flat, Name, Plain, Sparse, Value, codec, declare};
use crate::declaration::parts::{Fault, Parts};
use crate::declaration::schema::Schema;
use crate::encode::Object;
use crate::{
    Attempt, JobOptions, MAX_QUOTE, MAX_SLOTS, MAX_TERM, NativeWorker, ServiceName, ServiceOffer, Submit, quote,
};

/// Most names that one job needs.
pub const MAX_NEEDED: usize = 8;
/// Most names that one worker has.
pub const MAX_STOCKED: usize = 32;
/// The highest count of a name. A job is told each one that it got.
pub const MAX_COUNT: u32 = 1024;
/// The most bytes of memory that a job needs or a worker has. Other programs read numbers exactly only up to here.
pub const MAX_MEMORY: u64 = MAX_TERM;

/// Begins the names that keep a job from workers of earlier releases. No user has typed them, so they are not shown.
pub const INTERNAL: &str = "mutirao-";

/// At most `MOST` names in lower case, sorted, each with or without a count. On the wire it is `["gpu=2","linux"]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Amounts<const MOST: usize>(Vec<(ServiceName, Option<u32>)>);

impl<const MOST: usize> Amounts<MOST> {
    /// Adds `NAME` or `NAME=COUNT`.
    ///
    /// # Errors
    /// If the text has another form, the name is there already, or there are too many. Nothing is added then.
    pub fn add(&mut self, text: &str) -> Result<(), String> {
        let wrong = |what: &str| format!("`{}` {what}", quote(text, MAX_QUOTE));
        let (name, count) = text.split_once('=').map_or((text, None), |(name, count)| (name, Some(count)));
        let name = ServiceName::new(name.to_ascii_lowercase())
            .ok_or_else(|| wrong("is not NAME or NAME=COUNT; expected a name of 1 to 64 letters, digits, _ and -"))?;
        if matches!(name.as_str(), "slots" | "memory") {
            return Err(wrong(&format!("has a reserved name; expected the option for {name} instead")));
        }
        let parse = |count: &str| count.parse().ok().filter(|count| (1..=MAX_COUNT).contains(count));
        let count = count.map(|count| parse(count).ok_or_else(|| wrong("has a bad count; expected 1 to 1024")));
        match self.0.binary_search_by(|(known, _)| known.cmp(&name)) {
            Ok(_) => return Err(wrong("repeats a name; expected each name once")),
            Err(_) if self.0.len() >= MOST => {
                return Err(wrong(&format!("is one name too many; expected at most {MOST}")));
            }
            Err(at) => self.0.insert(at, (name, count.transpose()?)),
        }
        Ok(())
    }

    /// The names with their counts.
    pub fn all(&self) -> &[(ServiceName, Option<u32>)] {
        &self.0
    }

    /// The same names with these counts, in order, and without those of which none is left.
    pub fn reduced_to(&self, counts: &[u32]) -> Amounts<MOST> {
        let left = self.0.iter().zip(counts).filter(|(_, left)| **left > 0);
        Amounts(left.map(|((name, count), left)| (name.clone(), count.and(Some(*left)))).collect())
    }

    fn texts(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(name, count)| count.map_or_else(|| name.to_string(), |count| format!("{name}={count}")))
    }
}

/// The codec of [`Amounts`]. The field is left out if there are none.
struct Listed;

impl<const MOST: usize> Codec<Amounts<MOST>> for Listed {
    const SCHEMA: Schema = Schema::Optional(&Schema::List(&Schema::Text(
        "^[A-Za-z0-9_-]{1,64}(=0*([1-9][0-9]{0,2}|10[01][0-9]|102[0-4]))?$",
        "gpu=1",
    )));

    fn read(parts: &Parts<'_>, key: &str) -> Result<Amounts<MOST>, Fault> {
        let texts = parts.read_value(key, "a list such as [\"gpu=1\",\"linux\"]", Vec::<String>::read_json)?;
        let mut amounts = Amounts::default();
        texts.iter().flatten().try_for_each(|text| amounts.add(text)).map_err(|why| Fault::bad(key, why))?;
        Ok(amounts)
    }

    fn write<'o>(amounts: &Amounts<MOST>, key: &str, object: Object<'o>) -> Object<'o> {
        <Sparse as Codec<Vec<String>>>::write(&amounts.texts().collect(), key, object)
    }
}

declare! {
    /// The fields of [`Needs`].
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub struct NeedsFields {
        /// `SLOTS`: how many slots of one worker the job takes. Default 1.
        pub slots: Option<u32> = "SLOTS" as Within<1, { MAX_SLOTS as u64 }>,
        /// `MEMORY`: how many bytes are set aside for the job. A command that uses more is stopped.
        pub memory: Option<u64> = "MEMORY" as Within<1, MAX_MEMORY>,
        /// `NEEDS`: at most 8 names that its worker must have, each as `NAME` or `NAME=COUNT`.
        pub named: Amounts<MAX_NEEDED> = "NEEDS" as Listed,
    }

    /// What a worker has beside its slots. A worker that reports it understands the newer options of jobs.
    #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
    pub struct Stock {
        /// `MEMORY` in bytes.
        pub memory: u64 = "MEMORY",
        /// `NAMED`: what else it has.
        pub named: Amounts<MAX_STOCKED> = "NAMED" as Listed,
        /// `TERMS`: its owner can set terms, so it wants to be told which jobs are guests.
        pub terms: bool = "TERMS" as Sparse,
        /// `NOT_LENT`: why it takes no guests now.
        pub not_lent: Option<String> = "NOT_LENT",
        /// `LEND_SLOTS`: the most slots that all masters outside its lab may use together. Left out: all.
        pub lend_slots: Option<u32> = "LEND_SLOTS",
        /// `ONLY_LIMITED`: `NOT_LENT` is only meant for masters that would ignore `LEND_SLOTS`.
        pub is_only_limited: bool = "ONLY_LIMITED" as Sparse,
        /// `TRUSTED_CIRCLES`: the circles whose members get what its owner has granted to invited neighbours.
        pub trusted_circles: Vec<String> = "TRUSTED_CIRCLES" as Sparse,
        /// `OWNERS`: it is a desktop, whose terms cover the jobs of everybody but these people.
        pub owners: Option<Vec<String>> = "OWNERS",
        /// `OWNER_SLOTS`: the slots of a desktop that is not lent. Its `SLOTS` is then 0, for older masters.
        pub owner_slots: Option<u32> = "OWNER_SLOTS" as Within<0, { MAX_SLOTS as u64 }>,
        /// `FREE_CORES`: how many cores the owner's programs leave to confined guests. Left out if they leave all.
        pub free_cores: Option<u32> = "FREE_CORES",
        /// `CHECKPOINTS`: it obeys `CHECKPOINT` and `STOP_WITHIN_MS`.
        pub checkpoints: bool = "CHECKPOINTS" as Sparse,
        /// `RAISE`: it can raise the limits of a running attempt.
        pub raises: bool = "RAISE" as Sparse,
        /// `TIME`: how long it still runs jobs, if it has an end.
        pub time: Option<super::time_left::TimeLeft> = "TIME",
        /// `TAG`: a text for people, 1 to 64 bytes.
        pub tag: Option<String> = "TAG" as Name,
    }

    /// `{"TASK":"NEEDS",...}`: what the `JOB` that follows on this link takes of the worker. Nobody answers.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct JobNeeds {
        /// `JOB_ID` and `ATTEMPT`.
        pub attempt: Attempt = "" as Flat,
        /// `GUEST`: it is a job of another master.
        pub is_guest: bool = "GUEST" as Sparse,
        /// `CIRCLE`: the circle through which that master is a neighbour.
        pub circle: Option<String> = "CIRCLE",
        /// `USER`: whose job it is. This may also follow the `JOB`.
        pub user: Option<String> = "USER",
        /// `TIMEOUT_MS`: the attempt is already running, and its limits are raised to this and to `MEMORY`.
        pub timeout: Option<std::time::Duration> = "TIMEOUT_MS",
        /// What it takes.
        pub needs: Needs = "SLOTS" | "MEMORY" | "NEEDS" as Spread,
    }
}

/// What a job needs of its worker. The default is one slot of any worker. It is cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Needs(Option<Arc<NeedsFields>>);

impl Needs {
    fn of(fields: NeedsFields) -> Needs {
        Needs((fields != NeedsFields::default()).then(|| Arc::new(fields)))
    }

    /// Whether it says that it takes one slot. That only limits the threads of a command.
    #[doc(hidden)]
    #[inline]
    pub fn states_one_slot(&self) -> bool {
        self.0.as_ref().is_some_and(|fields| fields.slots == Some(1))
    }

    /// The same for choosing a worker, where it does not matter whether one slot was stated.
    fn for_placing(&self) -> Needs {
        if self.states_one_slot() { Needs::of(NeedsFields { slots: None, ..self.fields() }) } else { self.clone() }
    }

    fn fields(&self) -> NeedsFields {
        self.0.as_deref().cloned().unwrap_or_default()
    }

    /// The same with this many slots of one worker. A master accepts 1 to 1024.
    #[must_use]
    pub fn with_slots(self, slots: u32) -> Needs {
        Needs::of(NeedsFields { slots: Some(slots), ..self.fields() })
    }

    /// The same with this many bytes of memory. A master accepts 1 to 2^53 - 1.
    #[must_use]
    pub fn with_memory(self, bytes: u64) -> Needs {
        Needs::of(NeedsFields { memory: Some(bytes), ..self.fields() })
    }

    /// The same with this many bytes of memory, or without any.
    #[doc(hidden)]
    #[must_use]
    pub fn with_memory_or_none(&self, memory: Option<u64>) -> Needs {
        Needs::of(NeedsFields { memory, ..self.fields() })
    }

    /// The same with these names in place of the former ones. Each is `NAME` or `NAME=COUNT`.
    ///
    /// # Errors
    /// If a text has another form, a count is not 1 to 1024, a name is repeated, or there are more than 8.
    pub fn with_named(self, texts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Needs, String> {
        let mut named = Amounts::default();
        texts.into_iter().try_for_each(|text| named.add(text.as_ref()))?;
        Ok(Needs::of(NeedsFields { named, ..self.fields() }))
    }

    /// The same with [`checkpoint::NEED`]. `None` if it has too many names for that.
    #[doc(hidden)]
    pub fn with_checkpoints(&self) -> Option<Needs> {
        self.with_name(checkpoint::NEED)
    }

    /// The same with this name too. `None` if it has too many names for that.
    #[doc(hidden)]
    pub fn with_name(&self, name: &str) -> Option<Needs> {
        let mut fields = self.fields();
        (self.has_name(name) || fields.named.add(name).is_ok()).then(|| Needs::of(fields))
    }

    /// Whether it needs this name.
    #[doc(hidden)]
    pub fn has_name(&self, name: &str) -> bool {
        self.named().iter().any(|(own, _)| own.as_str() == name)
    }

    fn has_checkpoints(&self) -> bool {
        self.has_name(checkpoint::NEED)
    }

    /// How many slots the job takes.
    #[inline]
    pub fn slots(&self) -> u32 {
        self.0.as_ref().and_then(|fields| fields.slots).unwrap_or(1)
    }

    /// How many bytes of memory are set aside for it, if any.
    pub fn memory(&self) -> Option<u64> {
        self.0.as_ref()?.memory
    }

    /// The names that it needs, in lower case, each with its count if it has one.
    pub fn named(&self) -> &[(ServiceName, Option<u32>)] {
        self.0.as_ref().map_or(&[], |fields| fields.named.all())
    }

    /// Whether any worker will do, also an older or a foreign one.
    #[doc(hidden)]
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.0.is_none()
    }

    /// Whether it asks for more than one slot of a worker that is new enough.
    #[doc(hidden)]
    #[inline]
    pub fn is_large(&self) -> bool {
        self.0.as_deref().is_some_and(|fields| {
            self.slots() != 1 || fields.memory.is_some() || self.named().len() > usize::from(self.has_checkpoints())
        })
    }

    /// All that a job needs. One with any newer option needs a worker that reports a [`Stock`].
    #[doc(hidden)]
    #[inline]
    pub fn of_job(submit: &Submit, options: Option<&JobOptions>) -> Needs {
        let is_newer = match options {
            // An earlier release has stored the copy of this job without its options, so it must not run here.
            Some(options) if options.needs.has_checkpoints() && options.time_after_term().is_none() => {
                return Needs::default().with_named(["a-master-that-knows-its-checkpoint"]).expect("it is a name");
            }
            Some(options) if options.needs.is_large() || options.needs.has_checkpoints() => {
                return options.needs.for_placing();
            }
            Some(options) => options.newer_option(submit).is_some(),
            None => JobOptions::default().newer_option(submit).is_some(),
        };
        Needs(is_newer.then(Arc::default))
    }
}

/// Such as `4 slots, 8 GiB of memory, gpu=1`.
impl fmt::Display for Needs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NeedsFields { slots, memory, named } = self.fields();
        let slots = slots.filter(|slots| *slots > 1).map(|slots| format!("{slots} slots"));
        let memory = memory.map(|bytes| format!("{} of memory", size_text(bytes)));
        let (internal, stated): (Vec<_>, Vec<_>) = named.texts().partition(|text| text.starts_with(INTERNAL));
        let parts: Vec<String> = slots.into_iter().chain(memory).chain(stated).collect();
        if parts.is_empty() && !internal.is_empty() {
            let features = Vec::from_iter(internal.iter().map(|text| text.trim_start_matches(INTERNAL)));
            return write!(f, "a worker that supports {}", features.join(" and "));
        }
        f.write_str(&if parts.is_empty() { "1 slot".to_owned() } else { parts.join(", ") })
    }
}

/// Such as `memory=16G gpu=2`, as `--has` takes it.
impl fmt::Display for Stock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "memory={}", size_text(self.memory))?;
        let shown = self.named.texts().filter(|text| !text.starts_with(INTERNAL));
        // The C library is of the least interest, and would come before `gpu`.
        let (library, others): (Vec<_>, Vec<_>) = shown.partition(|text| text.starts_with(super::conda::GLIBC));
        others.iter().chain(&library).try_for_each(|text| write!(f, " {text}"))
    }
}

/// Bytes as options take them, rounded down to a tenth of the unit: `512M`, `15.5G`.
fn size_text(bytes: u64) -> String {
    let units = [(40, "T"), (30, "G"), (20, "M"), (10, "K")];
    let (shift, unit) = units.into_iter().find(|(shift, _)| bytes >> shift > 0).unwrap_or((0, "B"));
    let tenths = (u128::from(bytes) * 10) >> shift;
    match tenths % 10 {
        0 => format!("{}{unit}", tenths / 10),
        tenth => format!("{}.{tenth}{unit}", tenths / 10),
    }
}

codec! {
    /// The fields of [`Needs`] as fields of the message itself.
    Spread for Needs {
        schema(Schema::Flat(NeedsFields::FIELDS))
        read(parts, _) { NeedsFields::read(parts).map(|fields| Needs::of(fields).for_placing()) }
        write(needs, key, object) { Stated::write(&needs.for_placing(), key, object) }
    }

    /// The same for a job, which remembers `"SLOTS":1`.
    Stated for Needs {
        schema(Schema::Flat(NeedsFields::FIELDS))
        read(parts, _) { NeedsFields::read(parts).map(Needs::of) }
        write(needs, _, object) {
            match &needs.0 {
                Some(fields) => fields.write(object),
                None => object,
            }
        }
    }

    /// [`Needs`] as an object, which is left out if any worker will do. An empty one asks for a worker with a
    /// [`Stock`].
    Nested for Needs {
        read(parts, key) { Ok(Needs(<Plain as Codec<Option<NeedsFields>>>::read(parts, key)?.map(Arc::new))) }
        write(needs, key, object) {
            <Plain as Codec<Option<NeedsFields>>>::write(&needs.0.as_deref().cloned(), key, object)
        }
    }

    /// `SERVICES` and `HAS` of a worker. [`NativeWorker`] is published and cannot grow, so in memory the [`Stock`] is
    /// the last of its offers. The name of that offer is the stock as JSON, which no service can be called.
    Stocked for Vec<ServiceOffer> {
        schema(<Offers as Codec<Vec<ServiceOffer>>>::SCHEMA)
        read(parts, key) {
            let mut offers = Offers::read(parts, key)?;
            offers.extend(parts.value("HAS")?.and_then(Stock::read_json).map(|stock| stock.as_offer()));
            Ok(offers)
        }
        write(offers, key, object) {
            let Some(stock) = offers.last().and_then(Stock::of_offer) else { return Offers::write(offers, key, object) };
            let object = <Plain as Codec<Stock>>::write(&stock, "HAS", object);
            Offers::write(&offers[..offers.len() - 1].to_vec(), key, object)
        }
    }
}

impl Stock {
    /// Whether the owner's grants extend to the members of this circle.
    pub fn trusts(&self, circle: &str) -> bool {
        self.trusted_circles.iter().any(|trusted| trusted == circle)
    }

    /// Whether this is a desktop whose terms cover the jobs of this person.
    pub fn covers(&self, person: &str) -> bool {
        self.owners.as_ref().is_some_and(|owners| owners.iter().all(|owner| owner != person))
    }

    /// What a worker puts last among the services of its [`NativeWorker`], to send this as `HAS`.
    pub fn as_offer(&self) -> ServiceOffer {
        let mut json = Vec::new();
        self.write_json(&mut json);
        let name = ServiceName::unchecked(&String::from_utf8_lossy(&json));
        ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() }
    }

    fn of_offer(offer: &ServiceOffer) -> Option<Stock> {
        Some(offer.name.as_str()).filter(|name| name.starts_with('{')).and_then(Stock::read_json)
    }
}

impl NativeWorker {
    /// Takes `HAS` out of the services. `None` for an older worker.
    #[doc(hidden)]
    pub fn take_stock(&mut self) -> Option<Stock> {
        let stock = Stock::of_offer(self.services.last()?)?;
        self.services.pop();
        Some(stock)
    }

    /// The names of its services, without `HAS`.
    #[doc(hidden)]
    pub fn service_names(&self) -> impl Iterator<Item = &ServiceName> + Clone {
        self.services.iter().map(|offer| &offer.name).filter(|name| !name.as_str().starts_with('{'))
    }
}

/// What a run has got of its worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Allotment {
    /// What its job needs.
    pub needs: Needs,
    /// Which ones it has got of each counted name, numbered from 0.
    pub units: Vec<(ServiceName, Vec<u32>)>,
    /// Whether its command runs at the lowest priority.
    pub yields: bool,
}

#[cfg(test)]
mod tests {
    use crate::{Body, decode, encode};

    fn again(line: &str) -> (Body, String) {
        let message = decode(line.as_bytes()).unwrap();
        let mut written = Vec::new();
        encode(&message, &mut written);
        assert_eq!(decode(written.trim_ascii_end()).unwrap(), message);
        (message.body, String::from_utf8(written).unwrap())
    }

    #[test]
    fn each_field_of_a_submit_is_read_and_one_slot_is_nothing_new() {
        let submit = |fields: &str| again(&format!(r#"{{"TASK":"SUBMIT","SERVICE":"a",{fields}}}"#)).0;
        for (fields, text) in [
            (r#""SLOTS":4"#, "4 slots"),
            (r#""MEMORY":1610612736"#, "1.5G of memory"),
            (r#""NEEDS":["linux","GPU=2"]"#, "gpu=2, linux"),
        ] {
            let Body::SubmitWith(with) = submit(fields) else { panic!("{fields} is ignored") };
            assert_eq!(with.options.needs.to_string(), text);
            assert!(with.submit.ignored.is_none() && with.options.newer_option(&with.submit).is_some());
        }
        assert!(matches!(submit(r#""NEEDS":[]"#), Body::Submit(_)));
        let Body::SubmitWith(one) = submit(r#""SLOTS":1"#) else { panic!("the slot is forgotten") };
        assert!(
            one.options.needs.states_one_slot() && super::Needs::of_job(&one.submit, Some(&one.options)).is_plain()
        );
    }

    #[test]
    fn bad_needs_are_refused_and_never_dropped() {
        for fields in [
            r#""SLOTS":0"#,
            r#""MEMORY":"much""#,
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
    fn what_a_worker_has_is_a_field_of_its_own() {
        let fields = r#""HAS":{"MEMORY":1024,"NAMED":["gpu=2"]},"SERVICES":["a"]"#;
        let (body, line) = again(&format!(r#"{{"WORKER":"ALIVE","WORKER_UUID":"w","SLOTS":2,{fields}}}"#));
        assert!(line.contains(fields), "{line}");
        let Body::WorkerAlive(alive) = body else { panic!("{body:?}") };
        let mut native = alive.native.unwrap();
        assert_eq!(native.service_names().count(), 1);
        assert_eq!(native.take_stock().unwrap().to_string(), "memory=1K gpu=2");
        assert_eq!((native.take_stock(), native.services.len()), (None, 1));
    }
}
