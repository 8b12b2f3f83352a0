//! What a program must do before its workers run commands.

#[doc(inline)]
pub use mutirao_service::use_guards;
