//! `/values/{key}`: shared values as raw bodies. The key is the rest of the path.

use std::sync::Arc;
use std::time::Duration;

use mutirao_wire::shared::{Entry, MAX_TTL, Publish, Read, is_valid_key};
use mutirao_wire::time::parse_duration;
use mutirao_wire::{Body, ErrorCode};

use super::Response;
use super::answers::AnswerFormat;
use super::context::{HandlerResult, RequestContext, ask_core, invalid};
use super::response::BYTES;

/// The maximum number of long bodies being received or stored at a time, each of at most 1 MiB.
const MAX_UPLOADS: usize = 32;

/// Counts the uploads in progress. Each holds a clone, so the count drops no matter how its connection ends.
#[derive(Clone, Default)]
pub(super) struct UploadCounter(Arc<()>);

impl UploadCounter {
    pub(super) fn begin(&self) -> Result<UploadCounter, Response> {
        let busy = || format!("{MAX_UPLOADS} large values are already being uploaded; try again later");
        (Arc::strong_count(&self.0) <= MAX_UPLOADS)
            .then(|| self.clone())
            .ok_or_else(|| Response::error(ErrorCode::Busy, busy()))
    }
}

pub(super) fn put(context: &mut RequestContext<'_>) -> HandlerResult {
    if context.head.field("content-range").is_some() {
        return Err(Response::refusal(400, "Content-Range is not supported; send the whole value"));
    }
    let ttl = |text: &str| parse_duration(text).filter(|ttl| (Duration::from_millis(1)..=MAX_TTL).contains(ttl));
    write(context, Some(context.body.into()), context.parse_parameter("ttl", "a duration from 1ms to 8760h", ttl)?)
}

pub(super) fn delete(context: &mut RequestContext<'_>) -> HandlerResult {
    write(context, None, None)
}

pub(super) fn get(context: &mut RequestContext<'_>) -> HandlerResult {
    ask_core(Body::Read(Box::new(Read { key: key(context)?, offset: 0, whole: true })), AnswerFormat::Value)
}

/// The response to GET. Its content type is fixed, so that a browser never runs a value as a page or script from this
/// origin.
pub(super) fn response(entry: &Entry) -> Response {
    let response = Response::new(BYTES, entry.value.as_deref().unwrap_or_default().to_vec());
    response.with_header("Value-Version", &entry.version.to_string())
}

fn write(context: &RequestContext<'_>, value: Option<Arc<[u8]>>, ttl: Option<Duration>) -> HandlerResult {
    ask_core(
        Body::Publish(Box::new(Publish { key: key(context)?, value, ttl, offset: 0, more: false })),
        AnswerFormat::Line,
    )
}

fn key(context: &RequestContext<'_>) -> Result<String, Response> {
    let encoded = context.arguments[0];
    let key = percent_encoding::percent_decode_str(encoded).decode_utf8().ok().filter(|key| is_valid_key(key));
    key.map(Into::into).ok_or_else(|| invalid("key", encoded, "1 to 128 bytes of UTF-8 without control characters"))
}
