//! What a client shows to a protected node on each new connection.

use std::sync::Arc;

use mutirao_transport::{Certificates, TokenFile};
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
    /// Each connection gets the token that is in a file by then.
    File(TokenFile),
}

impl Login {
    pub fn token(&self) -> Token {
        match self {
            Login::Fixed(token) => token.clone(),
            Login::Renewed(next) => next(),
            Login::File(file) => {
                // Its own thread logs what is wrong with the file.
                let _ = file.reload();
                file.token()
            }
        }
    }

    /// Notes whether a node has accepted the token, or why not. Returns whether there is another one to try.
    pub(crate) fn answered(&self, token: &Token, answer: Result<(), &str>) -> bool {
        let Login::File(file) = self else { return false };
        match answer {
            Ok(()) => file.accepted(token),
            Err(why) => file.refused(token, why),
        }
        answer.is_err() && file.token() != *token
    }
}
