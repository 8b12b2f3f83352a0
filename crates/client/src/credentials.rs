//! The credentials that a client presents to a secured node on each new connection.
//!
//! [`Credentials::presentation`] decides whether a token is sent, for the line protocol, HTTP and file transfers alike.

use std::io;
use std::sync::Arc;

use mutirao_transport::blocking::BlockingStream;
use mutirao_transport::exposure::{ExposedToken, bearer_field, proof_field};
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::{Address, Token};

use crate::masters::KnownMasters;

/// A client's token and TLS certificates. The default is plain TCP without a token.
#[derive(Clone, Default)]
pub struct Credentials {
    pub login: Option<TokenSource>,
    pub certificates: Option<Certificates>,
    /// Whether the user allows a token to go to another machine without TLS.
    pub is_insecure: bool,
}

/// How a token is presented on a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presentation {
    /// The token itself is sent.
    Token,
    /// Only a proof of the token is sent, which is of no use on another connection.
    Proof,
}

impl Credentials {
    /// Decides how the token is presented on this connection to `address`. Without TLS, another machine gets a proof
    /// from a client that has the secret, and nothing from one that has only a token.
    pub(crate) fn presentation(
        &self,
        stream: &BlockingStream,
        address: &Address,
    ) -> Result<Presentation, ExposedToken> {
        if self.is_insecure || !stream.is_exposed() {
            Ok(Presentation::Token)
        } else if matches!(self.login, Some(TokenSource::Renewed(_))) {
            Ok(Presentation::Proof)
        } else {
            Err(ExposedToken(address.clone()))
        }
    }

    /// The `Authorization` line that presents `token` to the master at `address`, in the next request for `target`.
    pub(crate) fn authorization(
        &self,
        token: Option<&Token>,
        stream: &mut BlockingStream,
        (masters, address): (&KnownMasters, &Address),
        target: &str,
    ) -> io::Result<String> {
        let Some(token) = token else { return Ok(String::new()) };
        match self.presentation(stream, address)? {
            Presentation::Token => Ok(bearer_field(token)),
            Presentation::Proof => proof_field(stream, target, token, &masters.challenge_addresses(address, stream)),
        }
    }
}

/// Where the token comes from.
#[derive(Clone)]
pub enum TokenSource {
    Fixed(Token),
    /// A callback that signs a token with the secret for each connection, so that a command can outlive its first token.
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
