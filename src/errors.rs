//! The types contained in [`Error`](crate::Error) and [`StartError`](crate::StartError).

#[doc(inline)]
pub use mutirao_builders::errors::{
    AddressError, BindError, CertificateError, ConfigError, ConnectionError, ErrorAnswer, ErrorCode, RunError,
    SealError, SecretError, StateError, TargetError, TlsError, TokenError,
};
