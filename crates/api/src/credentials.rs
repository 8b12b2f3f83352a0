//! What a client shows to a protected node on each new connection.

use std::sync::Arc;

use mutirao_net::Certificates;
use mutirao_wire::Token;

/// By default nothing: plain TCP without a token.
#[derive(Clone, Default)]
pub struct Credentials {
    pub login: Option<Login>,
    pub certificates: Option<Certificates>,
}

/// Where the token comes from.
#[derive(Clone)]
pub enum Login {
    Fixed(Token),
    /// Each connection may get another token, so that a command can outlive the first.
    Renewed(Arc<dyn Fn() -> Token + Send + Sync>),
}

impl Login {
    pub fn token(&self) -> Token {
        match self {
            Login::Fixed(token) => token.clone(),
            Login::Renewed(next) => next(),
        }
    }
}
