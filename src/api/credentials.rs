//! What a client shows to a protected node on each new connection.

use std::sync::Arc;

use crate::net::Certificates;
use crate::wire::Token;

/// By default nothing: plain TCP without a token.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    pub(crate) login: Option<Login>,
    pub(crate) certificates: Option<Certificates>,
}

/// Where the token comes from.
#[derive(Clone)]
pub(crate) enum Login {
    Fixed(Token),
    /// Each connection may get another token, so that a command can outlive the first.
    Renewed(Arc<dyn Fn() -> Token + Send + Sync>),
}

impl Login {
    pub(crate) fn token(&self) -> Token {
        match self {
            Login::Fixed(token) => token.clone(),
            Login::Renewed(next) => next(),
        }
    }
}
