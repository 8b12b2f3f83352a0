//! Codecs for message fields that need more than their type's default encoding: see [`Codec`].

mod group;

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as STANDARD;
pub(crate) use group::*;
use serde_json::value::RawValue;

use super::declare::{Codec, Declared, Name, Plain, Value, codec, maybe};
use super::parts::{Fault, Figure, Manner, Parts, epoch, string};
use super::schema::{Schema, field};
use crate::encode::{Object, push_text};
use crate::{
    Address, Attempt, Epoch, JobId, JobStatus, Json, LoanId, MAX_FAILOVER, MAX_JSON_BYTES, MAX_LEASE, MAX_LINE_BYTES,
    MAX_METHODS, MAX_QUOTE, MAX_SERVICES, MAX_SLOTS, MAX_TERM, MAX_WAIT, MAX_WORKERS_NEEDED, ServerId, ServiceName,
    ServiceOffer, Watch, quote,
};

/// Reserved at the end of a line, after the lists of a worker, in bytes. An ALIVE for an unknown dialect repeats some
/// fields in lower case there.
const LISTS_END: usize = 1024;

/// Longest `SERVICES` list that a node sends, in bytes. Most take a few hundred. The same line also needs room for the
/// rest of a heartbeat, or for the `JOBS` of a worker.
const SERVICES_BYTES: usize = 24 * 1024;

/// Reserved for the closing brackets of a line, in bytes.
pub(crate) const END_ROOM: usize = 8;

codec! {
    /// `SERVICES`. Left out if there are none. Reading skips invalid items and those beyond [`MAX_SERVICES`].
    Offers for Vec<ServiceOffer> {
        schema(Schema::Optional(&Schema::List(&Schema::Either(&[ServiceName::SCHEMA, Schema::Object(&[
            field("NAME", ServiceName::SCHEMA, ""),
            field("METHODS", Schema::Optional(&Vec::<ServiceName>::SCHEMA), "Absent if it accepts any method."),
            field("IDEMPOTENT", Schema::Optional(&Vec::<ServiceName>::SCHEMA), "Methods that can safely run twice."),
            field("VERSION", Schema::Optional(&Schema::TEXT), "The version of the service, for people."),
            field("DESCRIPTION", Schema::Optional(&Schema::TEXT), "What the service does, for people."),
        ])]))))
        read(parts, key) { Ok(valid(parts.value(key)?, MAX_SERVICES, offer)) }
        write(offers, key, object) {
            if offers.is_empty() {
                return object;
            }
            let room = object.length() + SERVICES_BYTES;
            if is_crowded(offers) {
                let bare: Vec<_> = offers.iter().map(|offer| offer.clone().described("", "")).collect();
                return object.list(key, room, &bare, push_offer).0;
            }
            object.list(key, room, offers, push_offer).0
        }
    }
}

/// Whether versions and descriptions would take the room of services.
fn is_crowded(offers: &[ServiceOffer]) -> bool {
    if offers.iter().all(|offer| offer.version().or(offer.description()).is_none()) {
        return false;
    }
    let mut json = Vec::new();
    for offer in offers.iter() {
        push_offer(offer, &mut json);
    }
    // The list also has commas, brackets and a key.
    json.len() + offers.len() + 32 > SERVICES_BYTES
}

/// The valid items of a JSON list, at most `most`. Empty if the field is absent or no list.
fn valid<T>(json: Option<&str>, most: usize, read: impl Fn(&str) -> Option<T>) -> Vec<T> {
    let items: Vec<&RawValue> = json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    items.into_iter().filter_map(|item| read(item.get())).take(most).collect()
}

/// Reads a service, which is a name or an object.
fn offer(json: &str) -> Option<ServiceOffer> {
    if let Some(name) = ServiceName::read_json(json) {
        return Some(ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() });
    }
    let parts = Parts::read(json).ok()?;
    let names = |key: &str| {
        let names: Vec<String> = Vec::read_json(parts.value(key).ok()??)?;
        Some(names.into_iter().filter_map(ServiceName::new).take(MAX_METHODS).collect())
    };
    let text = |key: &str| parts.value(key).ok().flatten().and_then(string).unwrap_or_default();
    let offer = ServiceOffer {
        name: ServiceName::read_json(parts.value("NAME").ok()??)?,
        methods: names("METHODS").unwrap_or_default(),
        idempotent: names("IDEMPOTENT").unwrap_or_default(),
    };
    Some(offer.described(&text("VERSION"), &text("DESCRIPTION")))
}

/// Appends a service as JSON: only its name if it accepts any method, else an object.
fn push_offer(offer: &ServiceOffer, out: &mut Vec<u8>) {
    if offer.methods.is_empty() && offer.idempotent.is_empty() {
        return offer.name.write_json(out);
    }
    let mut object = Object::begin(out).text("NAME", offer.name.as_str());
    if !offer.methods.is_empty() {
        object = object.texts("METHODS", offer.methods.iter().map(ServiceName::as_str));
    }
    if offer.idempotent_methods().next().is_some() {
        object = object.texts("IDEMPOTENT", offer.idempotent_methods().map(ServiceName::as_str));
    }
    for (key, text) in [("VERSION", offer.version()), ("DESCRIPTION", offer.description())] {
        if let Some(text) = text {
            object = object.text(key, text);
        }
    }
    object.close();
}

/// A list of attempts, each as `"<JOB_ID>/<ATTEMPT>"`. Reading skips invalid items. If it is empty, it is written only
/// with `EMPTY`.
pub(crate) struct Attempts<const EMPTY: bool = true>;

impl<const EMPTY: bool> Codec<Vec<Attempt>> for Attempts<EMPTY> {
    fn read(parts: &Parts<'_>, key: &str) -> Result<Vec<Attempt>, Fault> {
        Ok(valid(parts.value(key)?, usize::MAX, |json| {
            let text = string(json)?;
            let (job_id, attempt) = text.rsplit_once('/')?;
            Some(Attempt { job_id: JobId::new(job_id)?, attempt: attempt.parse().ok()? })
        }))
    }

    fn write<'o>(attempts: &Vec<Attempt>, key: &str, object: Object<'o>) -> Object<'o> {
        let write = |attempt: &Attempt, out: &mut Vec<u8>| {
            push_text(out, &format!("{}/{}", attempt.job_id, attempt.attempt));
        };
        if attempts.is_empty() && !EMPTY {
            return object;
        }
        object.list(key, MAX_LINE_BYTES - LISTS_END, attempts, write).0
    }
}

codec! {
    /// `REASON` of an order. Empty if it is absent or no string.
    Remark for String {
        read(parts, key) { Ok(maybe(parts, key).ok().flatten().unwrap_or_default()) }
        write(reason, key, object) { object.sentence(key, reason) }
    }

    /// `NAME` of a worker. Empty if it is absent or no valid name.
    Called for String {
        read(parts, key) {
            let name: Result<Option<String>, Fault> = Name::read(parts, key);
            Ok(name.ok().flatten().unwrap_or_default())
        }
        write(name, key, object) { object.text(key, name) }
    }

    /// `SLOTS` of a worker. `WAIT` tells the master that it may answer later, when there is work.
    Slots for u32 {
        read(parts, key) { parts.number(key, 0..=u64::from(MAX_SLOTS)) }
        write(slots, key, object) { object.number(key, u64::from(*slots)).flag("WAIT", true) }
    }

    /// A list of addresses. Reading skips invalid items and those beyond [`MAX_FAILOVER`].
    Failover for Vec<Address> {
        read(parts, key) { Ok(valid(parts.value(key)?, MAX_FAILOVER, Address::read_json)) }
        write(addresses, key, object) { object.each(key, addresses, Address::write_json) }
    }

    /// `DIRECTION` of a loan: `OUT` is `true`, `IN` is `false`.
    Direction for bool {
        schema(Schema::Words(&[("OUT", "The worker is lent."), ("IN", "The worker is borrowed.")]))
        read(parts, key) {
            parts.text(key, "OUT or IN", |text| ["IN", "OUT"].iter().position(|word| *word == text).map(|at| at == 1))
        }
        write(out, key, object) { object.text(key, if *out { "OUT" } else { "IN" }) }
    }
}

/// A renewed loan with its `LEASE_MS`.
impl Value for (LoanId, Duration) {
    const FORM: &'static str = "a loan with its lease";

    fn read_json(json: &str) -> Option<(LoanId, Duration)> {
        let parts = Parts::read(json).ok()?;
        let lease = parts.value("LEASE_MS").ok()?.map_or(Some(Duration::ZERO), Value::read_json)?;
        Some((LoanId::read_json(parts.value("LOAN_ID").ok()??)?, lease))
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        Object::begin(out).text("LOAN_ID", self.0.as_str()).millis("LEASE_MS", self.1).close();
    }
}

/// The number of milliseconds of a limit.
pub(crate) const fn ms(limit: Duration) -> u64 {
    limit.as_millis() as u64
}

/// Longest lease of a loan, in milliseconds.
pub(crate) const LEASE_MS: u64 = ms(MAX_LEASE);

/// A whole number, or a duration in milliseconds, from `LEAST` to `MOST`.
pub(crate) struct Within<const LEAST: u64, const MOST: u64>;

impl<T: Figure, const LEAST: u64, const MOST: u64> Codec<T> for Within<LEAST, MOST> {
    const SCHEMA: Schema = Schema::Whole(LEAST, MOST);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        parts.number(key, LEAST..=MOST)
    }

    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        object.number(key, value.number())
    }
}

impl<T: Figure, const LEAST: u64, const MOST: u64> Codec<Option<T>> for Within<LEAST, MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Whole(LEAST, MOST));

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<T>, Fault> {
        parts.maybe_number(key, LEAST..=MOST)
    }

    fn write<'o>(value: &Option<T>, key: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => object.number(key, value.number()),
            None => object,
        }
    }
}

/// A term, or an index in the ledger.
pub(crate) type Count = Within<0, MAX_TERM>;

/// Like [`Within`], from 0. Left out if 0.
pub(crate) struct UpTo<const MOST: u64>;

impl<T: Figure, const MOST: u64> Codec<T> for UpTo<MOST> {
    const SCHEMA: Schema = Schema::Preset(&Schema::Whole(0, MOST), 0);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        Ok(parts.maybe_number(key, 0..=MOST)?.unwrap_or_else(|| T::of(0)))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        if value.number() == 0 { object } else { object.number(key, value.number()) }
    }
}

/// Like [`Within`], with a default for an absent field. Always written.
pub(crate) struct OrElse<const LEAST: u64, const MOST: u64, const DEFAULT: u64>;

impl<T: Figure, const LEAST: u64, const MOST: u64, const DEFAULT: u64> Codec<T> for OrElse<LEAST, MOST, DEFAULT> {
    const SCHEMA: Schema = Schema::Preset(&Schema::Whole(LEAST, MOST), DEFAULT);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        Ok(parts.maybe_number(key, LEAST..=MOST)?.unwrap_or_else(|| T::of(DEFAULT)))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        object.number(key, value.number())
    }
}

/// Any number of its type.
pub(crate) struct Whole;

impl<T: Figure> Codec<T> for Whole {
    const SCHEMA: Schema = Schema::Whole(0, T::MOST);

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        parts.maybe_number(key, 0..=T::MOST)?.ok_or_else(|| parts.missing(key, T::WHAT))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: Object<'o>) -> Object<'o> {
        object.number(key, value.number())
    }
}

codec! {
    /// `EPOCH` of an order.
    Order for Epoch {
        read(parts, key) {
            let most = if parts.is_by(Manner::Stored) { u64::MAX } else { MAX_TERM };
            parts.read_value(key, Epoch::FORM, |json| epoch(json, most))?.ok_or_else(|| parts.missing(key, Epoch::FORM))
        }
        write(epoch, key, object) { Plain::write(epoch, key, object) }
    }
}

/// A field that is read like `C` and written by whoever begins the line.
pub(crate) struct Said<C>(std::marker::PhantomData<C>);

impl<T, C: Codec<T>> Codec<T> for Said<C> {
    const SCHEMA: Schema = C::SCHEMA;

    fn read(parts: &Parts<'_>, key: &str) -> Result<T, Fault> {
        C::read(parts, key)
    }

    #[inline(always)]
    fn write<'o>(_: &T, _: &str, object: Object<'o>) -> Object<'o> {
        object
    }
}

/// A text that must have the form of a server id, such as the `HOLDER` of a lease or the `KEY` of a job.
pub(crate) struct Id;

impl Codec<String> for Id {
    const SCHEMA: Schema = ServerId::SCHEMA;

    fn read(parts: &Parts<'_>, key: &str) -> Result<String, Fault> {
        <Id as Codec<Option<String>>>::read(parts, key)?.ok_or_else(|| parts.missing(key, ServerId::FORM))
    }

    fn write<'o>(text: &String, key: &str, object: Object<'o>) -> Object<'o> {
        object.text(key, text)
    }
}

impl Codec<Option<String>> for Id {
    const SCHEMA: Schema = Schema::Optional(&ServerId::SCHEMA);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<String>, Fault> {
        Ok(maybe::<ServerId>(parts, key)?.map(|id| id.as_str().to_owned()))
    }

    fn write<'o>(text: &Option<String>, key: &str, object: Object<'o>) -> Object<'o> {
        object.maybe(key, text.as_deref())
    }
}

codec! {
    /// `AFTER` in a request for a page of the registry.
    AfterEntry for Option<String> {
        schema(Schema::Optional(&Schema::TEXT))
        read(parts, key) { parts.maybe(key, "a string, the `KEY` of an entry", |text| Some(text.into_owned())) }
        write(text, key, object) { object.maybe(key, text.as_deref()) }
    }

    /// `AFTER` in a request for a page of the leases.
    AfterLease for Option<String> {
        schema(Schema::Optional(&Schema::TEXT))
        read(parts, key) { parts.maybe(key, "a string, the `NAME` of a lease", |text| Some(text.into_owned())) }
        write(text, key, object) { object.maybe(key, text.as_deref()) }
    }
}

/// A JSON value that passes through, at most `MOST` bytes long.
pub(crate) struct Opaque<const MOST: usize = MAX_JSON_BYTES>;

/// If it is absent, it is `null`.
impl<const MOST: usize> Codec<Json> for Opaque<MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Any);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Json, Fault> {
        Ok(<Opaque<MOST> as Codec<Option<Json>>>::read(parts, key)?.unwrap_or_else(Json::null))
    }

    #[inline(always)]
    fn write<'o>(value: &Json, key: &str, object: Object<'o>) -> Object<'o> {
        object.json(key, value)
    }
}

impl<const MOST: usize> Codec<Option<Json>> for Opaque<MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Any);

    fn read(parts: &Parts<'_>, key: &str) -> Result<Option<Json>, Fault> {
        match parts.raw(key)? {
            Some(json) if json.len() > MOST => Err(parts.too_long(key, json, MOST)),
            json => Ok(json.map(Json::trusted)),
        }
    }

    #[inline(always)]
    fn write<'o>(value: &Option<Json>, key: &str, object: Object<'o>) -> Object<'o> {
        match value {
            Some(value) => object.json(key, value),
            None => object,
        }
    }
}

/// Like [`Opaque`], without a limit of its own.
pub(crate) type Passed = Opaque<{ usize::MAX }>;

const METHOD_FORM: &str = "the name of a method, 1 to 64 letters, digits, `_` and `-`";

/// Reads `SERVICE` and `METHOD`. `SERVICE` may hold both, as `service.method`.
fn service_and_method(parts: &Parts<'_>) -> Result<(ServiceName, ServiceName), Fault> {
    let method = parts.maybe("METHOD", METHOD_FORM, ServiceName::new)?;
    parts.text("SERVICE", ServiceName::FORM, |text| match (text.split_once('.'), &method) {
        (Some((service, method)), None) => Some((ServiceName::new(service)?, ServiceName::new(method)?)),
        (_, method) => Some((ServiceName::new(&text)?, method.clone().unwrap_or_else(ServiceName::run))),
    })
}

codec! {
    /// `SERVICE` of a job or call.
    Service for ServiceName {
        schema(Schema::Text(r"^[A-Za-z0-9_-]{1,64}(\.[A-Za-z0-9_-]{1,64})?$", "sleep"))
        read(parts, _) { service_and_method(parts).map(|(service, _)| service) }
        write(name, key, object) { object.text(key, name.as_str()) }
    }

    /// `METHOD` of a job or call. Default `run`.
    Method for ServiceName {
        schema(Schema::Optional(&ServiceName::SCHEMA))
        read(parts, _) { service_and_method(parts).map(|(_, method)| method) }
        write(name, key, object) { object.text(key, name.as_str()) }
    }

    /// `LIST` of a request about the queue. Left out if false. A filter implies it.
    Listed for bool {
        schema(Schema::MARK)
        read(parts, key) {
            let status = maybe::<JobStatus>(parts, "STATUS")?;
            let service = maybe::<ServiceName>(parts, "SERVICE")?;
            let has_filter = status.is_some() || service.is_some() || maybe::<JobId>(parts, "AFTER")?.is_some();
            Ok(parts.mark(key)? || has_filter)
        }
        write(list, key, object) { object.mark(key, *list) }
    }

    /// `WAIT_MS`. If it is absent, `WAIT` `true` means [`MAX_WAIT`].
    WaitTime for Option<Duration> {
        schema(Schema::Flat(&[
            field("WAIT_MS", Schema::Optional(&Schema::Whole(0, ms(MAX_WAIT))), "How long to wait for the job to end."),
            field("WAIT", Schema::MARK, "Without `WAIT_MS`, wait as long as possible."),
        ]))
        read(parts, key) {
            let wait = parts.mark("WAIT")?.then_some(MAX_WAIT);
            Ok(parts.maybe_number(key, 0..=ms(MAX_WAIT))?.or(wait))
        }
        write(wait, key, object) { object.maybe_millis(key, *wait) }
    }

    /// `DIALECTS` and some marks. The published answer has no fields for these, so they are words of that list.
    Understood for Vec<String> {
        schema(Schema::Flat(&[
            field("DIALECTS", <Vec<String>>::SCHEMA, "The dialects that the node understands."),
            field(crate::NEWER_JOBS, Schema::MARK, "The node obeys the options of a job that version 0.1 ignores."),
            field(crate::checkpoint::MARK, Schema::MARK, "The node obeys `CHECKPOINT` and `STOP_WITHIN_MS`."),
            field(crate::batch::MARK, Schema::MARK, "The node knows BATCH, `IDENTITY` and `AFTER_ANY`."),
        ]))
        read(parts, key) {
            let mut words: Vec<String> = Plain::read(parts, key)?;
            words.extend(parts.mark(crate::NEWER_JOBS)?.then(|| crate::NEWER_JOBS.to_owned()));
            words.extend(parts.mark(crate::checkpoint::MARK)?.then(|| crate::checkpoint::MARK.to_owned()));
            words.extend(parts.mark(crate::batch::MARK)?.then(|| crate::batch::MARK.to_owned()));
            Ok(words)
        }
        write(words, key, object) {
            let marks = [crate::NEWER_JOBS, crate::checkpoint::MARK, crate::batch::MARK];
            let dialects: Vec<String> = words.iter().filter(|word| !marks.contains(&word.as_str())).cloned().collect();
            let object = Plain::write(&dialects, key, object);
            marks.into_iter().fold(object, |object, mark| object.mark(mark, words.iter().any(|word| word == mark)))
        }
    }

    /// `OUTPUT` and `BASE64`.
    Watching for Watch {
        schema(Schema::Flat(&[
            field("OUTPUT", Schema::MARK, "In the line protocol, send what the job prints before the answer."),
            field("BASE64", Schema::MARK, "With `OUTPUT`, send bytes that are not UTF-8 as Base64."),
        ]))
        read(parts, key) { Ok(Watch::of(parts.mark(key)?, parts.mark("BASE64")?)) }
        write(watch, key, object) { object.mark(key, watch.is_wanted()).mark("BASE64", *watch == Watch::Bytes) }
    }
}

/// How many ignored fields an answer names, and the most characters of each name.
const NAMED: (usize, usize) = (4, 32);

/// One sentence that names the fields of a request which `T` does not have. Otherwise a misspelt `PARAMS` would go
/// unnoticed, and the wrong work be done. Never written. The fields of `Also` are known too.
pub(crate) struct Ignored<T, Also = T>(std::marker::PhantomData<(T, Also)>);

impl<T: Declared, Also: Declared> Codec<Option<String>> for Ignored<T, Also> {
    const SCHEMA: Schema = Schema::Flat(&[]);

    fn read(parts: &Parts<'_>, _: &str) -> Result<Option<String>, Fault> {
        let is_known = |word: &str| {
            matches!(word, "TASK" | "ID")
                || (!word.is_empty() && (T::KEYS.contains(&word) || Also::KEYS.contains(&word)))
        };
        if parts.all().iter().all(|(word, _)| is_known(word)) {
            return Ok(None);
        }
        let has = |key: &str| parts.all().iter().any(|(word, _)| word == key);
        let is_read = |word: &str| {
            let upper = word.to_ascii_uppercase();
            is_known(word) || (parts.is_any_case() && is_known(&upper) && !has(&upper))
        };
        let ignored = parts.all().iter().filter(|(word, _)| !is_read(word)).take(NAMED.0);
        let ignored: Vec<String> = ignored.map(|(word, _)| format!("`{}`", quote(word, NAMED.1))).collect();
        let also = Also::KEYS.iter().filter(|key| !T::KEYS.contains(key));
        let known: Vec<&str> = T::KEYS.iter().chain(also).copied().filter(|key| !key.is_empty()).collect();
        let task = parts.text("TASK", "a task", |task| Some(task.to_ascii_uppercase()))?;
        let ignored = ignored.join(", ");
        let known = known.join(", ");
        Ok((!ignored.is_empty()).then(|| format!("ignored: {ignored}; the fields of {task} are {known}")))
    }

    #[inline(always)]
    fn write<'o>(_: &Option<String>, _: &str, object: Object<'o>) -> Object<'o> {
        object
    }
}

codec! {
    /// Output of a job: `DATA` if it is UTF-8, else `DATA_BASE64`.
    Printed for Vec<u8> {
        read(parts, key) {
            match maybe::<String>(parts, key)? {
                Some(text) => Ok(text.into_bytes()),
                None => parts.text("DATA_BASE64", "Base64", |text| STANDARD.decode(text.as_bytes()).ok()),
            }
        }
        write(data, key, object) {
            match str::from_utf8(data) {
                Ok(text) => object.sentence(key, text),
                Err(_) => object.text("DATA_BASE64", &STANDARD.encode(data)),
            }
        }
    }
}

/// A list of at most `MOST` objects. An error in an object names the list's field. Writing leaves out objects that do
/// not fit into the line, and leaves `ROOM` bytes for what follows the list.
pub(crate) struct AtMost<const MOST: usize, const ROOM: usize = END_ROOM>;

impl<T: Declared + Value, const MOST: usize, const ROOM: usize> Codec<Vec<T>> for AtMost<MOST, ROOM> {
    const SCHEMA: Schema = Vec::<T>::SCHEMA;

    fn read(parts: &Parts<'_>, key: &str) -> Result<Vec<T>, Fault> {
        parts.maybe_objects(key, MOST, T::read)?.ok_or_else(|| parts.missing(key, "a list of objects"))
    }

    fn write<'o>(items: &Vec<T>, key: &str, object: Object<'o>) -> Object<'o> {
        object.list(key, MAX_LINE_BYTES - ROOM, items, T::write_json).0
    }
}

codec! {
    /// A list of at most [`MAX_WORKERS_NEEDED`] loan ids.
    LoanIds for Vec<LoanId> {
        read(parts, key) {
            let items = parts.maybe_list(key, MAX_WORKERS_NEEDED as usize)?;
            let items = items.ok_or_else(|| parts.missing(key, "a list of ids of loans"))?;
            let wrong = |json: &str| {
                Fault::bad(key, format_args!("it has {}; expected each to be {}", quote(json, MAX_QUOTE), LoanId::FORM))
            };
            items.into_iter().map(|json| LoanId::read_json(json).ok_or_else(|| wrong(json))).collect()
        }
        write(loans, key, object) { object.each(key, loans, LoanId::write_json) }
    }
}
