//! The credentials that a client presents to a secured node on each new connection.

use std::sync::Arc;

use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::Token;

/// A client's token and TLS certificates. The default is plain TCP without a token.
#[derive(Clone, Default)]
pub struct Credentials {
    pub login: Option<TokenSource>,
    pub certificates: Option<Certificates>,
}

/// Where the token comes from.
#[derive(Clone)]
pub enum TokenSource {
    Fixed(Token),
    /// A callback that supplies a token for each connection, so that a command can outlive its first token.
    Renewed(Arc<dyn Fn() -> Token + Send + Sync>),
    /// Each connection reads the current token from a file.
    File(TokenFile),
}

impl TokenSource {
    pub fn token(&self) -> Token {
        match self {
            TokenSource::Fixed(token) => token.clone(),
            TokenSource::Renewed(next) => next(),
            TokenSource::File(file) => {
                // The token file's own thread logs any error.
                let _ = file.reload();
                file.token()
            }
        }
    }

    /// Records whether a node accepted the token, or why it refused it. Returns whether there is another token to try.
    pub(crate) fn record_outcome(&self, token: &Token, answer: Result<(), &str>) -> bool {
        let TokenSource::File(file) = self else { return false };
        match answer {
            Ok(()) => file.on_accepted(token),
            Err(why) => file.on_refused(token, why),
        }
        answer.is_err() && file.token() != *token
    }
}
