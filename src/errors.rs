//! What the errors [`Error`](crate::Error) and [`StartError`](crate::StartError) consist of.

#[doc(inline)]
pub use mutirao_builders::errors::{
    AddressError, BindError, CertificateError, ConfigError, ConnectionError, ErrorAnswer, ErrorCode, RunError,
    SealError, SecretError, StateError, TargetError, TlsError, TokenError,
};
