//! The id and name types used in messages.

use std::sync::Arc;

use mutirao_primitives::text::is_unsafe_char;
pub use mutirao_primitives::text::{abridge, quote};
use smol_str::SmolStr;

use super::{MAX_ID_BYTES, MAX_NAME_BYTES};

/// `ID` of a request: any string of at most 128 bytes, chosen by the requester.
// A `SmolStr` stores up to 23 bytes without a heap allocation. Request ids, job ids and names are mostly that short,
// and each job copies them about a dozen times.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId(SmolStr);

impl RequestId {
    /// Returns `None` if `text` is longer than 128 bytes.
    #[inline]
    pub fn new(text: impl AsRef<str>) -> Option<RequestId> {
        let text = text.as_ref();
        (text.len() <= MAX_ID_BYTES).then(|| RequestId(inline_str(text)))
    }

    /// The text of the id.
    #[inline]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Like [`SmolStr::new`], but inlinable, which avoids copying a short string twice.
#[inline(always)]
pub(super) fn inline_str(text: &str) -> SmolStr {
    if text.len() <= SmolStr::INLINE_CAP { SmolStr::new_inline(text) } else { SmolStr::new(text) }
}

/// The id of a server. Native nodes have a uuid. Others may have any name of 1 to 128 bytes without control characters
/// or invisible characters.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServerId(Arc<str>);

impl ServerId {
    /// Returns `None` if `text` is empty, longer than 128 bytes, or has control or invisible characters.
    pub fn new(text: impl Into<Arc<str>>) -> Option<ServerId> {
        let text: Arc<str> = text.into();
        let fits = !text.is_empty() && text.len() <= MAX_ID_BYTES && !has_unsafe_char(&text);
        fits.then_some(ServerId(text))
    }

    /// The whole id.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The first eight characters. Logs and the printed registry show this form.
    pub fn short(&self) -> &str {
        let end = self.0.char_indices().nth(8).map_or(self.0.len(), |(at, _)| at);
        &self.0[..end]
    }

    /// A short form for display: the first eight characters of a UUID, also before `@USER`, or any other id in full.
    pub fn tag(&self) -> &str {
        let hyphen = |at: usize| matches!(at, 8 | 13 | 18 | 23);
        let fits = |(at, byte): (usize, u8)| if hyphen(at) { byte == b'-' } else { byte.is_ascii_hexdigit() };
        let base = self.0.split_once('@').map_or(self.as_str(), |(base, _)| base);
        let is_uuid = base.len() == 36 && base.bytes().enumerate().all(fits);
        if is_uuid { self.short() } else { &self.0 }
    }
}

/// Whether `text` is valid as a `NAME` or a `GROUP`: 1 to 64 bytes without control or invisible characters.
pub fn is_valid_name(text: &str) -> bool {
    !text.is_empty() && text.len() <= MAX_NAME_BYTES && !has_unsafe_char(text)
}

/// Whether a text has a character for which [`is_unsafe_char`] is true.
fn has_unsafe_char(text: &str) -> bool {
    // Fast path: nearly every text is printable ASCII. A loop without an early exit checks that without decoding
    // characters.
    let plain = text.bytes().fold(true, |plain, byte| plain & (b' '..0x7f).contains(&byte));
    !plain && text.chars().any(is_unsafe_char)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_ids_cut_at_characters_not_bytes() {
        assert_eq!(ServerId::new("çççççççççç").unwrap().short(), "çççççççç");
        assert_eq!(ServerId::new("S1").unwrap().short(), "S1");
        let tag = |text: &str| ServerId::new(text).unwrap().tag().to_owned();
        assert_eq!(tag("2f1e9b3c-77aa-4c11-9d7e-0123456789ab"), "2f1e9b3c");
        for whole in ["127.0.0.1:9102", "classroom-master", "2f1e9b3c-77aa-4c11-9d7e-0123456789ax", "çççççççççç"]
        {
            assert_eq!(tag(whole), whole, "nothing else of it tells it from others");
        }
        assert_eq!(ServerId::new(""), None);
        assert_eq!(ServerId::new("a\nb"), None);
        assert!(!is_valid_name("\u{202e}evil"), "what turns text around is no name");
        assert!(is_valid_name("joão ç 李"));
        assert_eq!(quote("a\x1b[2J\u{200b}b\r\nc", 5), "a[2Jb");
    }
}
