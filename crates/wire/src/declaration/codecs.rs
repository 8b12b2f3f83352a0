//! Codecs for message fields that need more than their type's default encoding: see [`Codec`].

mod group;

use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as STANDARD;
pub(crate) use group::*;
use serde_json::value::RawValue;

use super::declare::{Codec, Declared, FieldValue, NodeName, PlainCodec, codec, maybe};
use super::parts::{FieldError, JsonParts, ParseMode, WireInteger, epoch, string};
use super::schema::{Schema, field};
use crate::cluster::nodes::HELLO_FLAGS;
use crate::encode::{ObjectWriter, push_text};
use crate::{
    Address, Attempt, Epoch, JobId, JobStatus, Json, LoanId, MAX_FAILOVER, MAX_JSON_BYTES, MAX_LEASE, MAX_LINE_BYTES,
    MAX_METHODS, MAX_QUOTE, MAX_SERVICES, MAX_SLOTS, MAX_TERM, MAX_WAIT, MAX_WORKERS_NEEDED, ServerId, ServiceName,
    ServiceOffer, Watch, quote,
};

/// Bytes kept free at the end of a worker's ALIVE line when its lists are written. If the master's dialect is unknown,
/// they are needed to repeat some fields with lower-case keys.
const LISTS_RESERVE: usize = 1024;

/// The maximum size of an outgoing `SERVICES` list, in bytes; most take a few hundred. This leaves space in the line
/// for the rest of a heartbeat, or for a worker's `JOBS`.
const MAX_SERVICES_BYTES: usize = 24 * 1024;

/// Reserved for the closing brackets of a line, in bytes.
pub(crate) const END_RESERVE: usize = 8;

codec! {
    /// The `SERVICES` list, omitted if empty. Reading skips invalid items and those beyond [`MAX_SERVICES`].
    ServiceList for Vec<ServiceOffer> {
        schema(Schema::Optional(&Schema::List(&Schema::Either(&[ServiceName::SCHEMA, Schema::Object(&[
            field("NAME", ServiceName::SCHEMA, ""),
            field("METHODS", Schema::Optional(&Vec::<ServiceName>::SCHEMA), "Absent if it accepts any method."),
            field("IDEMPOTENT", Schema::Optional(&Vec::<ServiceName>::SCHEMA), "Methods that can safely run twice."),
            field("VERSION", Schema::Optional(&Schema::TEXT), "The version of the service, for people."),
            field("DESCRIPTION", Schema::Optional(&Schema::TEXT), "What the service does, for people."),
        ])]))))
        read(parts, key) { Ok(valid_items(parts.value(key)?, MAX_SERVICES, read_offer)) }
        write(offers, key, object) {
            if offers.is_empty() {
                return object;
            }
            let limit = object.length() + MAX_SERVICES_BYTES;
            if exceeds_services_limit(offers) {
                let bare: Vec<_> = offers.iter().map(|offer| offer.clone().described("", "")).collect();
                return object.list(key, limit, &bare, push_offer).0;
            }
            object.list(key, limit, offers, push_offer).0
        }
    }
}

/// Whether the list would exceed `MAX_SERVICES_BYTES` with versions and descriptions included.
fn exceeds_services_limit(offers: &[ServiceOffer]) -> bool {
    if offers.iter().all(|offer| offer.version().or(offer.description()).is_none()) {
        return false;
    }
    let mut json = Vec::new();
    for offer in offers.iter() {
        push_offer(offer, &mut json);
    }
    // Allow for the list's commas, brackets and key.
    json.len() + offers.len() + 32 > MAX_SERVICES_BYTES
}

/// Up to `max` valid items of a JSON list. Empty if the field is absent or not a list.
fn valid_items<T>(json: Option<&str>, max: usize, read: impl Fn(&str) -> Option<T>) -> Vec<T> {
    let items: Vec<&RawValue> = json.and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default();
    items.into_iter().filter_map(|item| read(item.get())).take(max).collect()
}

/// Reads a service, which is a name or an object.
fn read_offer(json: &str) -> Option<ServiceOffer> {
    if let Some(name) = ServiceName::read_json(json) {
        return Some(ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() });
    }
    let parts = JsonParts::read(json).ok()?;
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
    let mut object = ObjectWriter::begin(out).text("NAME", offer.name.as_str());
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

/// A list of attempts, each as `"<JOB_ID>/<ATTEMPT>"`. Reading skips invalid items. An empty list is written only if
/// `EMPTY` is true.
pub(crate) struct AttemptList<const EMPTY: bool = true>;

impl<const EMPTY: bool> Codec<Vec<Attempt>> for AttemptList<EMPTY> {
    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Vec<Attempt>, FieldError> {
        Ok(valid_items(parts.value(key)?, usize::MAX, |json| {
            let text = string(json)?;
            let (job_id, attempt) = text.rsplit_once('/')?;
            Some(Attempt { job_id: JobId::new(job_id)?, attempt: attempt.parse().ok()? })
        }))
    }

    fn write<'o>(attempts: &Vec<Attempt>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        let write = |attempt: &Attempt, out: &mut Vec<u8>| {
            push_text(out, &format!("{}/{}", attempt.job_id, attempt.attempt));
        };
        if attempts.is_empty() && !EMPTY {
            return object;
        }
        object.list(key, MAX_LINE_BYTES - LISTS_RESERVE, attempts, write).0
    }
}

codec! {
    /// `REASON` in a command to a worker. Empty if it is absent or not a string.
    LenientReason for String {
        read(parts, key) { Ok(maybe(parts, key).ok().flatten().unwrap_or_default()) }
        write(reason, key, object) { object.message_text(key, reason) }
    }

    /// A worker's `NAME`. Read as empty if it is absent or invalid.
    LenientName for String {
        read(parts, key) {
            let name: Result<Option<String>, FieldError> = NodeName::read(parts, key);
            Ok(name.ok().flatten().unwrap_or_default())
        }
    }

    /// A worker's `SLOTS`. Also writes `WAIT`, which lets the master defer its answer until there is work.
    SlotCount for u32 {
        read(parts, key) { parts.number(key, 0..=u64::from(MAX_SLOTS)) }
        write(slots, key, object) { object.number(key, u64::from(*slots)).flag("WAIT", true) }
    }

    /// A list of addresses. Reading skips invalid items and those beyond [`MAX_FAILOVER`].
    FailoverList for Vec<Address> {
        read(parts, key) { Ok(valid_items(parts.value(key)?, MAX_FAILOVER, Address::read_json)) }
    }

    /// `DIRECTION` of a loan: `OUT` is `true`, `IN` is `false`.
    LoanDirection for bool {
        schema(Schema::Words(&[("OUT", "The worker is lent."), ("IN", "The worker is borrowed.")]))
        read(parts, key) {
            parts.text(key, "OUT or IN", |text| ["IN", "OUT"].iter().position(|word| *word == text).map(|at| at == 1))
        }
        write(out, key, object) { object.text(key, if *out { "OUT" } else { "IN" }) }
    }
}

/// A renewed loan: its id, and how long it now lasts (`LEASE_MS`).
impl FieldValue for (LoanId, Duration) {
    const FORM: &'static str = "a loan with its lease";

    fn read_json(json: &str) -> Option<(LoanId, Duration)> {
        let parts = JsonParts::read(json).ok()?;
        let lease = parts.value("LEASE_MS").ok()?.map_or(Some(Duration::ZERO), FieldValue::read_json)?;
        Some((LoanId::read_json(parts.value("LOAN_ID").ok()??)?, lease))
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        ObjectWriter::begin(out).text("LOAN_ID", self.0.as_str()).millis("LEASE_MS", self.1).close();
    }
}

/// Converts a limit to milliseconds, for use as a const generic argument.
pub(crate) const fn ms(limit: Duration) -> u64 {
    limit.as_millis() as u64
}

/// Longest lease of a loan, in milliseconds.
pub(crate) const MAX_LEASE_MS: u64 = ms(MAX_LEASE);

/// A whole number, or a duration in milliseconds, from `LEAST` to `MOST`.
pub(crate) struct InRange<const LEAST: u64, const MOST: u64>;

impl<T: WireInteger, const LEAST: u64, const MOST: u64> Codec<T> for InRange<LEAST, MOST> {
    const SCHEMA: Schema = Schema::Integer(LEAST, MOST);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<T, FieldError> {
        parts.number(key, LEAST..=MOST)
    }

    fn write<'o>(value: &T, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.number(key, value.number())
    }
}

impl<T: WireInteger, const LEAST: u64, const MOST: u64> Codec<Option<T>> for InRange<LEAST, MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Integer(LEAST, MOST));

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Option<T>, FieldError> {
        parts.maybe_number(key, LEAST..=MOST)
    }

    fn write<'o>(value: &Option<T>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        match value {
            Some(value) => object.number(key, value.number()),
            None => object,
        }
    }
}

/// A term, or an index in the ledger.
pub(crate) type RaftNumber = InRange<0, MAX_TERM>;

/// Like [`InRange`] with a minimum of 0. The field is omitted if it is 0.
pub(crate) struct UpTo<const MOST: u64>;

impl<T: WireInteger, const MOST: u64> Codec<T> for UpTo<MOST> {
    const SCHEMA: Schema = Schema::WithDefault(&Schema::Integer(0, MOST), 0);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<T, FieldError> {
        Ok(parts.maybe_number(key, 0..=MOST)?.unwrap_or_else(|| T::of(0)))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        if value.number() == 0 { object } else { object.number(key, value.number()) }
    }
}

/// Like [`InRange`], with a default for an absent field. Always written.
pub(crate) struct InRangeOr<const LEAST: u64, const MOST: u64, const DEFAULT: u64>;

impl<T: WireInteger, const LEAST: u64, const MOST: u64, const DEFAULT: u64> Codec<T>
    for InRangeOr<LEAST, MOST, DEFAULT>
{
    const SCHEMA: Schema = Schema::WithDefault(&Schema::Integer(LEAST, MOST), DEFAULT);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<T, FieldError> {
        Ok(parts.maybe_number(key, LEAST..=MOST)?.unwrap_or_else(|| T::of(DEFAULT)))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.number(key, value.number())
    }
}

/// A number that may take any value of its type.
pub(crate) struct AnyNumber;

impl<T: WireInteger> Codec<T> for AnyNumber {
    const SCHEMA: Schema = Schema::Integer(0, T::MOST);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<T, FieldError> {
        parts.maybe_number(key, 0..=T::MOST)?.ok_or_else(|| parts.missing(key, T::DESCRIPTION))
    }

    #[inline(always)]
    fn write<'o>(value: &T, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.number(key, value.number())
    }
}

codec! {
    /// `EPOCH` in a command to a worker. Its two numbers are limited to `MAX_TERM`, except in data that the node stored
    /// itself.
    BoundedEpoch for Epoch {
        read(parts, key) {
            let max = if parts.has_mode(ParseMode::Stored) { u64::MAX } else { MAX_TERM };
            parts.read_value(key, Epoch::FORM, |json| epoch(json, max))?.ok_or_else(|| parts.missing(key, Epoch::FORM))
        }
    }
}

/// A field that is read with codec `C` but not written, because the code that begins the line has already written it.
pub(crate) struct ReadOnly<C>(std::marker::PhantomData<C>);

impl<T, C: Codec<T>> Codec<T> for ReadOnly<C> {
    const SCHEMA: Schema = C::SCHEMA;

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<T, FieldError> {
        C::read(parts, key)
    }

    #[inline(always)]
    fn write<'o>(_: &T, _: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object
    }
}

/// A string of 1 to 128 bytes without control or invisible characters, like a server id. Used for the `HOLDER` of a
/// lease and the `KEY` of a job, for example.
pub(crate) struct IdString;

impl Codec<String> for IdString {
    const SCHEMA: Schema = ServerId::SCHEMA;

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<String, FieldError> {
        <IdString as Codec<Option<String>>>::read(parts, key)?.ok_or_else(|| parts.missing(key, ServerId::FORM))
    }

    fn write<'o>(text: &String, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.text(key, text)
    }
}

impl Codec<Option<String>> for IdString {
    const SCHEMA: Schema = Schema::Optional(&ServerId::SCHEMA);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Option<String>, FieldError> {
        Ok(maybe::<ServerId>(parts, key)?.map(|id| id.as_str().to_owned()))
    }

    fn write<'o>(text: &Option<String>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.maybe(key, text.as_deref())
    }
}

codec! {
    /// `AFTER`, the paging cursor of a `NODES` request: the `KEY` of the last entry on the previous page.
    AfterEntry for Option<String> {
        schema(Schema::Optional(&Schema::TEXT))
        read(parts, key) { parts.maybe_text(key, "a string, the `KEY` of an entry", |text| Some(text.into_owned())) }
    }

    /// `AFTER`, the paging cursor for listing leases: the `NAME` of the last lease on the previous page.
    AfterLease for Option<String> {
        schema(Schema::Optional(&Schema::TEXT))
        read(parts, key) { parts.maybe_text(key, "a string, the `NAME` of a lease", |text| Some(text.into_owned())) }
    }
}

/// An uninterpreted JSON value of at most `MOST` bytes.
pub(crate) struct OpaqueJson<const MOST: usize = MAX_JSON_BYTES>;

/// An absent field is read as `null`.
impl<const MOST: usize> Codec<Json> for OpaqueJson<MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Any);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Json, FieldError> {
        Ok(<OpaqueJson<MOST> as Codec<Option<Json>>>::read(parts, key)?.unwrap_or_else(Json::null))
    }

    #[inline(always)]
    fn write<'o>(value: &Json, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object.json(key, value)
    }
}

impl<const MOST: usize> Codec<Option<Json>> for OpaqueJson<MOST> {
    const SCHEMA: Schema = Schema::Optional(&Schema::Any);

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Option<Json>, FieldError> {
        match parts.raw(key)? {
            Some(json) if json.len() > MOST => Err(parts.too_long(key, json, MOST)),
            json => Ok(json.map(Json::trusted)),
        }
    }

    #[inline(always)]
    fn write<'o>(value: &Option<Json>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        match value {
            Some(value) => object.json(key, value),
            None => object,
        }
    }
}

/// Like [`OpaqueJson`], without a size limit.
pub(crate) type UnboundedJson = OpaqueJson<{ usize::MAX }>;

const METHOD_FORM: &str = "the name of a method, 1 to 64 letters, digits, `_` and `-`";

/// Reads `SERVICE` and `METHOD`. `SERVICE` may hold both, as `service.method`.
fn service_and_method(parts: &JsonParts<'_>) -> Result<(ServiceName, ServiceName), FieldError> {
    let method = parts.maybe_text("METHOD", METHOD_FORM, ServiceName::new)?;
    parts.text("SERVICE", ServiceName::FORM, |text| match (text.split_once('.'), &method) {
        (Some((service, method)), None) => Some((ServiceName::new(service)?, ServiceName::new(method)?)),
        (_, method) => Some((ServiceName::new(&text)?, method.clone().unwrap_or_else(ServiceName::run))),
    })
}

codec! {
    /// `SERVICE` of a job or call.
    ServiceField for ServiceName {
        schema(Schema::Text(r"^[A-Za-z0-9_-]{1,64}(\.[A-Za-z0-9_-]{1,64})?$", "sleep"))
        read(parts, _) { service_and_method(parts).map(|(service, _)| service) }
    }

    /// `METHOD` of a job or call. Default `run`.
    MethodField for ServiceName {
        schema(Schema::Optional(&ServiceName::SCHEMA))
        read(parts, _) { service_and_method(parts).map(|(_, method)| method) }
    }

    /// The `LIST` flag of a `JOBS` request. Omitted if false, and implied by any filter.
    ListFlag for bool {
        schema(Schema::OPTIONAL_FLAG)
        read(parts, key) {
            let status = maybe::<JobStatus>(parts, "STATUS")?;
            let service = maybe::<ServiceName>(parts, "SERVICE")?;
            let has_filter = status.is_some() || service.is_some() || maybe::<JobId>(parts, "AFTER")?.is_some();
            Ok(parts.flag_or_false(key)? || has_filter)
        }
        write(list, key, object) { object.flag_if_set(key, *list) }
    }

    /// `WAIT_MS`. If it is absent, `WAIT` `true` means [`MAX_WAIT`].
    WaitTime for Option<Duration> {
        schema(Schema::Flat(&[
            field("WAIT_MS", Schema::Optional(&Schema::Integer(0, ms(MAX_WAIT))), "How long to wait for the job to end."),
            field("WAIT", Schema::OPTIONAL_FLAG, "Without `WAIT_MS`, wait as long as possible."),
        ]))
        read(parts, key) {
            let wait = parts.flag_or_false("WAIT")?.then_some(MAX_WAIT);
            Ok(parts.maybe_number(key, 0..=ms(MAX_WAIT))?.or(wait))
        }
    }

    /// `DIALECTS`, followed by the constant flags of `HELLO`.
    DialectList for Vec<String> {
        schema(Schema::Flat(&[
            field("DIALECTS", <Vec<String>>::SCHEMA, "The dialects that the node understands."),
            field("", Schema::Flat(HELLO_FLAGS), ""),
        ]))
        read(parts, key) { PlainCodec::read(parts, key) }
        write(dialects, key, object) {
            let object = PlainCodec::write(dialects, key, object);
            HELLO_FLAGS.iter().fold(object, |object, flag| object.flag_if_set(flag.key, true))
        }
    }

    /// The flags `OUTPUT` and `BASE64`, which select how a job's output is streamed.
    WatchFlags for Watch {
        schema(Schema::Flat(&[
            field("OUTPUT", Schema::OPTIONAL_FLAG, "In the line protocol, send what the job prints before the answer."),
            field("BASE64", Schema::OPTIONAL_FLAG, "With `OUTPUT`, send bytes that are not UTF-8 as Base64."),
        ]))
        read(parts, key) { Ok(Watch::of(parts.flag_or_false(key)?, parts.flag_or_false("BASE64")?)) }
        write(watch, key, object) { object.flag_if_set(key, watch.is_wanted()).flag_if_set("BASE64", *watch == Watch::Bytes) }
    }
}

/// The maximum number of ignored fields that an answer lists, and the maximum length of each name in characters.
const IGNORED_FIELD_LIMITS: (usize, usize) = (4, 32);

/// A pseudo-field that is read as a warning about the request's unknown keys, which neither `T` nor `Also` declares.
/// Without the warning, a misspelt `PARAMS` would go unnoticed and the wrong work would be done. It is never written.
pub(crate) struct IgnoredFields<T, Also = T>(std::marker::PhantomData<(T, Also)>);

impl<T: Declared, Also: Declared> Codec<Option<String>> for IgnoredFields<T, Also> {
    const SCHEMA: Schema = Schema::Flat(&[]);

    fn read(parts: &JsonParts<'_>, _: &str) -> Result<Option<String>, FieldError> {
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
        let ignored = parts.all().iter().filter(|(word, _)| !is_read(word)).take(IGNORED_FIELD_LIMITS.0);
        let ignored: Vec<String> =
            ignored.map(|(word, _)| format!("`{}`", quote(word, IGNORED_FIELD_LIMITS.1))).collect();
        let also = Also::KEYS.iter().filter(|key| !T::KEYS.contains(key));
        let known: Vec<&str> = T::KEYS.iter().chain(also).copied().filter(|key| !key.is_empty()).collect();
        let task = parts.text("TASK", "a task", |task| Some(task.to_ascii_uppercase()))?;
        let ignored = ignored.join(", ");
        let known = known.join(", ");
        Ok((!ignored.is_empty()).then(|| format!("ignored: {ignored}; the fields of {task} are {known}")))
    }

    #[inline(always)]
    fn write<'o>(_: &Option<String>, _: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
        object
    }
}

codec! {
    /// Output of a job: `DATA` if it is UTF-8, else `DATA_BASE64`.
    OutputData for Vec<u8> {
        read(parts, key) {
            match maybe::<String>(parts, key)? {
                Some(text) => Ok(text.into_bytes()),
                None => parts.text("DATA_BASE64", "Base64", |text| STANDARD.decode(text.as_bytes()).ok()),
            }
        }
        write(data, key, object) {
            match str::from_utf8(data) {
                Ok(text) => object.message_text(key, text),
                Err(_) => object.text("DATA_BASE64", &STANDARD.encode(data)),
            }
        }
    }
}

/// A list of at most `MOST` objects. An error in an object names the list's field. Writing leaves out objects that do
/// not fit into the line, and leaves `ROOM` bytes for what follows the list.
pub(crate) struct AtMost<const MOST: usize, const ROOM: usize = END_RESERVE>;

impl<T: Declared + FieldValue, const MOST: usize, const ROOM: usize> Codec<Vec<T>> for AtMost<MOST, ROOM> {
    const SCHEMA: Schema = Vec::<T>::SCHEMA;

    fn read(parts: &JsonParts<'_>, key: &str) -> Result<Vec<T>, FieldError> {
        parts.maybe_objects(key, MOST, T::read)?.ok_or_else(|| parts.missing(key, "a list of objects"))
    }

    fn write<'o>(items: &Vec<T>, key: &str, object: ObjectWriter<'o>) -> ObjectWriter<'o> {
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
                FieldError::bad(key, format_args!("it has {}; expected each to be {}", quote(json, MAX_QUOTE), LoanId::FORM))
            };
            items.into_iter().map(|json| LoanId::read_json(json).ok_or_else(|| wrong(json))).collect()
        }
    }
}
