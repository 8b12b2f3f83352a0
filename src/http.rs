//! HTTP/1.1 without I/O.

/// Heads and bodies of HTTP messages.
pub mod framing {
    #[doc(inline)]
    pub use mutirao_http_framing::{
        BodyCopier, BodyDecoder, FieldSpace, Head, Length, MAX_BODY_BYTES, MAX_FIELDS, MAX_HEAD_BYTES, Reader,
        ResponseHead, Violation, field_space,
    };
}
