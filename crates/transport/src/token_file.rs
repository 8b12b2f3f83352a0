//! Watches a token file, so that a process can outlive the token that it was started with.
//!
//! Only a node that has the secret can tell whether a new token is valid. So the last accepted token is kept, and is
//! used again if a node refuses the newest one.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;
use std::{fmt, io, thread};

use mutirao_auth::{AnyClaims, TokenRole};
use mutirao_os::wall_clock;
use mutirao_wire::expiry::CredentialLifetime;
use mutirao_wire::{InvalidInput, Iso8601, Token, text};

use crate::expiry::{ExpiryWarnings, LOG};
use crate::tls;

/// The interval for polling the file. An error is logged once two polls agree, since the file may be half written.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The length of an HS256 signature in base64url.
const SIGNATURE_BYTES: usize = 43;

/// The token of a process. Clones share it. `Debug` does not show it.
#[derive(Clone)]
pub struct TokenFile(Arc<SharedToken>);

struct SharedToken {
    path: Option<PathBuf>,
    state: Mutex<TokenState>,
    warned: Mutex<ExpiryWarnings>,
}

struct TokenState {
    newest: Token,
    /// The last token that a node accepted, or else the initial token.
    accepted: Token,
    /// Whether new connections fall back to `accepted`, because the last token that a node refused was `newest`.
    is_refused: bool,
    is_refusal_logged: bool,
}

impl fmt::Debug for TokenFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TokenFile").field(&self.0.path).finish()
    }
}

impl TokenFile {
    /// Reads a token without verifying it. The error never quotes the file, which may hold a secret.
    pub fn read(path: &Path) -> Result<(Token, AnyClaims), InvalidInput> {
        let token = Token::new(tls::read(path).and_then(text::decode)?);
        let claims = AnyClaims::inspect(&token).map_err(|error| error.to_string())?;
        Ok((token, claims))
    }

    /// Starts with the token `first`, and spawns a thread that reloads `path`, if given, and warns before the token
    /// expires. Fails if the thread cannot be spawned.
    pub fn follow(first: Token, path: Option<PathBuf>) -> io::Result<TokenFile> {
        let file = TokenFile::without_thread(first, path);
        let weak = Arc::downgrade(&file.0);
        thread::Builder::new().name("token".into()).spawn(move || watch(&weak))?;
        Ok(file)
    }

    /// Like [`TokenFile::follow`], for a caller that watches many files and calls [`TokenFile::reload`] itself.
    pub fn without_thread(first: Token, path: Option<PathBuf>) -> TokenFile {
        let state = TokenState { newest: first.clone(), accepted: first, is_refused: false, is_refusal_logged: false };
        // A pipe can be read only once.
        let path = path.filter(|path| path.is_file());
        TokenFile(Arc::new(SharedToken { path, state: Mutex::new(state), warned: Mutex::default() }))
    }

    /// The token for a new connection.
    pub fn token(&self) -> Token {
        let state = self.state();
        let is_valid = |token| AnyClaims::inspect(token).is_ok_and(|claims| claims.expires() > wall_clock().as_secs());
        if state.is_refused && is_valid(&state.accepted) { state.accepted.clone() } else { state.newest.clone() }
    }

    /// The last usable token in the file, even if a node has refused it.
    pub fn newest(&self) -> Token {
        self.state().newest.clone()
    }

    /// The validity period of [`TokenFile::token`]. Its `holder` field is empty.
    pub fn lifetime(&self) -> Option<CredentialLifetime> {
        AnyClaims::inspect(&self.token()).ok().map(|claims| claims.lifetime())
    }

    /// Logs a warning if the token expires soon, unless that was done already. A command must call this itself,
    /// because it may exit before the thread's first check.
    pub fn warn_of_expiry(&self) {
        let Some(lifetime) = self.lifetime() else { return };
        let source =
            self.0.path.as_ref().map_or("which has no token file to reload".into(), |path| path.to_string_lossy());
        let mut warned = self.0.warned.lock().unwrap_or_else(PoisonError::into_inner);
        warned.warn_if_due(&lifetime.with_holder(&format!("this process ({source})")), wall_clock().as_secs());
    }

    /// Records that a node accepted `token`.
    pub fn on_accepted(&self, token: &Token) {
        let mut state = self.state();
        if state.newest == *token {
            state.accepted = token.clone();
            state.is_refused = false;
        }
    }

    /// Records that a node refused `token`. If it was the newest token, the next connection uses the last accepted one.
    /// Otherwise the next connection tries the newest.
    pub fn on_refused(&self, token: &Token, why: &str) {
        let mut state = self.state();
        state.is_refused = state.newest == *token && state.accepted != *token;
        if state.is_refused && !std::mem::replace(&mut state.is_refusal_logged, true) {
            self.warn_unusable(&format!("a node rejected the new token: {why}"));
        }
    }

    /// Rereads the file, which may block. Fails without changing anything if it does not hold a valid replacement
    /// token.
    pub fn reload(&self) -> Result<(), InvalidInput> {
        let Some(path) = &self.0.path else { return Ok(()) };
        let (token, claims) = TokenFile::read(path)?;
        let mut state = self.state();
        let date = Iso8601(Duration::from_secs(claims.expires()));
        if token == state.newest {
            Ok(())
        } else if token.expose().rsplit('.').next().is_none_or(|signature| signature.len() != SIGNATURE_BYTES) {
            Err("the token is incomplete".into())
        } else if AnyClaims::inspect(&state.newest).is_ok_and(|last| purpose(&last) != purpose(&claims)) {
            Err(format!("the token is for {}, unlike the one in use", purpose(&claims)).into())
        } else if claims.expires() <= wall_clock().as_secs() {
            Err(format!("the token expired at {date}").into())
        } else {
            *state = TokenState {
                newest: token,
                accepted: state.accepted.clone(),
                is_refused: false,
                is_refusal_logged: false,
            };
            log::info!(target: LOG, "{}: read a new token, which is valid until {date}", path.display());
            Ok(())
        }
    }

    fn warn_unusable(&self, reason: &str) {
        let path = self.0.path.clone().unwrap_or_default();
        log::warn!(target: LOG, "{}: {reason}; the previous token stays in use until the file has a valid one", path.display());
    }

    fn state(&self) -> MutexGuard<'_, TokenState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn purpose(claims: &AnyClaims) -> &'static str {
    match claims {
        AnyClaims::Own(claims) if claims.role == TokenRole::Worker => "a worker",
        AnyClaims::Neighbour(_) => "a neighbour",
        AnyClaims::Own(_) | AnyClaims::User(_) => "a client",
    }
}

/// Polls the file until the token is dropped.
fn watch(shared: &Weak<SharedToken>) {
    let mut seen = Ok(());
    let mut is_logged = false;
    loop {
        thread::sleep(RELOAD_INTERVAL);
        let Some(file) = shared.upgrade().map(TokenFile) else { return };
        let found = file.reload();
        if found != seen {
            seen = found;
            is_logged = false;
        } else if let Err(reason) = found
            && !std::mem::replace(&mut is_logged, true)
        {
            file.warn_unusable(&reason.to_string());
        }
        file.warn_of_expiry();
    }
}

#[cfg(test)]
mod tests {
    use mutirao_auth::{Secret, TokenRequest};

    use super::*;

    fn issue(role: TokenRole) -> Token {
        Secret::new([b'a'; 32]).unwrap().issue(&TokenRequest::new(role)).unwrap()
    }

    fn following(first: &Token) -> (tempfile::NamedTempFile, TokenFile) {
        let path = tempfile::NamedTempFile::new().unwrap();
        let file = TokenFile::follow(first.clone(), Some(path.path().to_owned())).unwrap();
        (path, file)
    }

    #[test]
    fn partial_tokens_and_tokens_for_other_roles_are_not_loaded() {
        let [first, second] = [TokenRole::Worker; 2].map(issue);
        let (path, file) = following(&first);
        let expired = Secret::new([b'a'; 32]).unwrap().sign(&TokenRequest::new(TokenRole::Worker).claims(1).unwrap());
        let wrong = [issue(TokenRole::Admin), expired.unwrap()];
        let parts = (0..second.expose().len()).map(|end| &second.expose()[..end]);
        for text in parts.chain(wrong.iter().map(Token::expose)) {
            std::fs::write(&path, text).unwrap();
            assert!(file.reload().is_err() && file.token() == first, "{text}");
        }
        std::fs::write(&path, format!("{}\r\n", second.expose())).unwrap();
        assert!(file.reload().is_ok() && file.token() == second);
    }

    #[test]
    fn after_a_refusal_the_last_accepted_token_is_used_until_it_is_refused_too() {
        let [first, second, third] = [TokenRole::Client; 3].map(issue);
        let (path, file) = following(&first);
        for wrong in [&second, &third] {
            std::fs::write(&path, wrong.expose()).unwrap();
            file.reload().unwrap();
            file.on_refused(wrong, "");
            assert_eq!(file.token(), first);
        }
        file.on_refused(&first, "");
        assert_eq!(file.token(), third);
    }
}
