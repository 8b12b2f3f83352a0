//! The types that can be the value of a field in a declared message: see [`FieldValue`].

use std::fmt;
use std::time::Duration;

use super::declare::{FieldValue, codec};
use super::parts::{self, FieldError, WireInteger, string};
use super::schema::Schema;
use crate::apps::Environment;
use crate::encode::{push_decimal, push_number, push_text, push_thousandths};
use crate::gossip::Bits;
use crate::shared::Version;
use crate::{
    Address, Epoch, GroupId, JobId, Json, LoanId, MAX_ID_BYTES, MAX_NAME_BYTES, MAX_TERM, Permille, RaftId, Role,
    Score, ServerId, ServiceName, SettingName, Stream,
};

const _: () = assert!(MAX_ID_BYTES == 128 && MAX_NAME_BYTES == 64, "the words of the error answers say so");

/// The upper limit, in thousandths, to which numbers with three decimals are clamped. Up to this limit, the 53 bits of
/// a double are exact to the thousandth.
pub(crate) const MAX_THOUSANDTHS: u64 = 1 << 48;

/// Converts a percentage to permille, clamping at 100 %. Returns `None` if it is negative.
pub(crate) fn permille(percent: f64) -> Option<Permille> {
    (percent >= 0.0).then(|| Permille::new((percent * 10.0).round() as u64))
}

/// Converts a number with up to three decimals to thousandths. A negative one gives `None`.
fn thousandths(value: f64) -> Option<u64> {
    (value >= 0.0).then(|| ((value * 1000.0).round() as u64).min(MAX_THOUSANDTHS))
}

/// Implements [`FieldValue`] for each listed type. A row gives the schema, a description of the format for error
/// messages, a reader and a writer.
macro_rules! values {
    ($($type:ty: $schema:expr, $form:expr, |$json:ident| $read:expr, |$value:ident, $out:ident| $write:expr;)+) => {$(
        impl FieldValue for $type {
            const FORM: &'static str = $form;
            const SCHEMA: Schema = $schema;

            fn read_json($json: &str) -> Option<$type> {
                $read
            }

            #[inline]
            fn write_json(&self, $out: &mut Vec<u8>) {
                let $value = self;
                $write;
            }
        }
    )+};
}

/// Implements [`FieldValue`] for types that are strings on the wire, and have a method `as_str`.
macro_rules! texts {
    ($($type:ty, $form:expr, $parse:expr, $schema:expr;)+) => {
        values! {$(
            $type: $schema, $form, |json| string(json).and_then($parse), |text, out| push_text(out, text.as_str());
        )+}
    };
}

const SERVICE_FORM: &str =
    "the name of a service, 1 to 64 letters, digits, `_` and `-`, or of a service and its method, \"service.method\"";

texts! {
    String, "a string", |text| Some(text.into_owned()), Schema::TEXT;
    ServerId, "a string of 1 to 128 bytes without control characters", ServerId::new,
        Schema::Text(r"^[^\x00-\x1f\x7f]{1,128}$", "example");
    GroupId, "the id of a group, 8 to 64 characters of 0-9, a-f and `-`", GroupId::new,
        Schema::Text("^[0-9a-f-]{8,64}$", "2f1e9b3c-77aa-4c11-9d7e-0123456789ab");
    JobId, "the id of a job, such as \"3fa9c1d2-7-42\"", JobId::new,
        Schema::Text("^[!-~]{1,128}$", "3fa9c1d2-7-42");
    LoanId, "the id of a loan, 1 to 64 printable ASCII characters without blanks", LoanId::new,
        Schema::Text("^[!-~]{1,64}$", "3fa9c1d2-7-1");
    ServiceName, SERVICE_FORM, ServiceName::new, Schema::Text("^[A-Za-z0-9_-]{1,64}$", "sleep");
    Role, "master or worker", |text| Role::parse(&text),
        Schema::Words(&[("master", "Schedules jobs and serves clients."), ("worker", "Works for a master.")]);
    Stream, "stdout or stderr", |text| Stream::parse(&text),
        Schema::Words(&[("stdout", " Standard output. `stdout`."), ("stderr", " Standard error. `stderr`.")]);
}

values! {
    u64: Schema::INTEGER, u64::DESCRIPTION, |json| json.parse().ok(), |number, out| push_number(out, *number);
    u32: Schema::Integer(0, u32::MOST), u32::DESCRIPTION,
        |json| json.parse().ok(),
        |number, out| push_number(out, u64::from(*number));
    bool: Schema::Flag, "true or false",
        |json| json.parse().ok(),
        |flag, out| out.extend_from_slice(if *flag { b"true" } else { b"false" });
    Duration: Schema::INTEGER, Duration::DESCRIPTION,
        |json| json.parse().ok().map(Duration::from_millis),
        |duration, out| push_number(out, duration.number());
    Address: Schema::Text(r"^([A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]+\]):[0-9]+$", "127.0.0.1:9102"),
        "a string host:port, such as \"127.0.0.1:9102\" or \"[::1]:9102\"",
        |json| string(json)?.parse().ok(),
        |address, out| push_text(out, &address.to_string());
    // Written with one decimal place.
    Permille: Schema::Number, "a percentage",
        |json| json.parse().ok().and_then(permille),
        |share, out| push_decimal(out, share.get() / 10, share.get() % 10, 1);
    Score: Schema::Number, "a number",
        |json| json.parse().ok().and_then(thousandths).map(Score),
        |score, out| push_thousandths(out, score.0);
    Json: Schema::Any, "any JSON value",
        |json| Some(Json::trusted(json)),
        |json, out| out.extend_from_slice(json.as_str().as_bytes());
    Epoch: Schema::List(&Schema::INTEGER), parts::EPOCH_FORM,
        |json| parts::epoch(json, MAX_TERM),
        |epoch, out| out.extend_from_slice(format!("[{},{}]", epoch.generation, epoch.counter).as_bytes());
    RaftId: Schema::Integer(1, MAX_TERM), "a whole number from 1 to 9007199254740991",
        |json| json.parse().ok().filter(|number| (1..=MAX_TERM).contains(number)).map(RaftId),
        |id, out| push_number(out, id.0);
    Bits: Schema::Text("^[0-9a-f]{16}$", "9e3779b97f4a7c15"), "16 hexadecimal digits",
        |json| u64::from_str_radix(&string(json).filter(|digits| digits.len() == 16)?, 16).ok().map(Bits),
        |bits, out| push_text(out, &format!("{:016x}", bits.0));
    Version: Schema::Text("^[0-9a-f]{16}-.+$", "019b54321f000000-example"), "the VERSION of a shared value",
        |json| Version::parse(&string(json)?),
        |version, out| push_text(out, &version.to_string());
    Environment: Vec::<String>::SCHEMA, "a list of strings, each as NAME=VALUE",
        |json| Vec::read_json(json).map(Environment),
        |variables, out| variables.0.write_json(out);
}

/// Implements a formatting trait for string types by writing `as_str()` verbatim.
macro_rules! shown {
    ($format:ident for $($type:ty),+) => {$(
        impl fmt::$format for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    )+};
}

shown!(Debug for ServerId, JobId, LoanId, ServiceName, Json);
shown!(Display for ServerId, JobId, LoanId, ServiceName, Json, GroupId, SettingName);

codec! {
    /// A duration in milliseconds with up to three decimals.
    Micros for Option<Duration> {
        schema(Schema::Optional(&Schema::Number))
        read(parts, key) {
            let Some(json) = parts.value(key)? else { return Ok(None) };
            let Score(micros) = Score::read_json(json).ok_or_else(|| FieldError::bad(key, "expected a number of milliseconds"))?;
            Ok(Some(Duration::from_micros(micros)))
        }
        write(value, key, object) {
            match value {
                Some(value) => object.thousandths(key, crate::time::micros(*value)),
                None => object,
            }
        }
    }
}
