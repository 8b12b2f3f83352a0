//! Opens a [`Connection`]: chooses a reachable master, verifies that it belongs to the cluster, and logs in.
//!
//! An address proves nothing, because another program may be listening where a master used to be. The token is
//! therefore sent without verification only to a single address given by the user, and only until that node is known to
//! be secured. In all other cases, the node must first prove that it knows the secret that signed the token.
//! Whether it then gets the token itself is up to [`Credentials::presentation`](crate::credentials::Credentials).

use std::io;
use std::time::Instant;

use mutirao_auth::{Challenge, ProofSide, join_addresses, marked_nonce, unauthorized, unsigned};
use mutirao_transport::blocking::BlockingStream;
use mutirao_wire as wire;
use mutirao_wire::{Auth, Body, ErrorAnswer, ErrorCode, Message, Token};

use super::{Connection, ConnectionError};
use crate::ask::{is_denial, refusal};
use crate::credentials::Presentation;

const OTHER_SECRET: &str = "the token was made with a secret that the node does not have";

/// The error for a node that has a different cluster secret.
#[derive(Debug, thiserror::Error)]
#[error("{OTHER_SECRET}")]
struct OtherSecret;

impl Connection {
    /// Connects unless there is an open connection. Afterwards [`Connection::address`] is the master that was chosen.
    pub fn connect(&mut self) -> Result<(), ConnectionError> {
        if self.link.as_mut().is_some_and(|link| !link.stream.is_closed()) {
            self.may_fail_over = false;
            return Ok(());
        }
        let Err(error) = self.open() else { return Ok(()) };
        if self.may_fail_over { self.open_next().map_err(|refusal| refusal.unwrap_or(error)) } else { Err(error) }
    }

    /// Like [`Connection::connect`], but also makes sure that the master has this program's protocol number. A single
    /// master without a secret is not greeted, so it is asked by the discovery of the other masters.
    pub fn connect_for_jobs(&mut self) -> Result<(), ConnectionError> {
        self.connect()?;
        if self.credentials.login.is_none() && !self.masters.has_discovered() {
            self.refresh_masters();
            if self.masters.has_other_protocol(&self.address) {
                return self.open();
            }
        }
        Ok(())
    }

    /// Whether the peer is another program, which does not understand the greeting. Connects unless that is known.
    pub(crate) fn is_third_party(&mut self) -> Result<bool, ConnectionError> {
        if !self.masters.has_identified(&self.address) {
            if !std::mem::replace(&mut self.always_greets, true) {
                self.disconnect();
            }
            self.connect()?;
        }
        Ok(!self.masters.has_identified(&self.address))
    }

    /// Connects to the next reachable master. If there is none, returns false and keeps the current address.
    pub fn connect_to_next(&mut self) -> bool {
        self.open_next().is_ok()
    }

    /// Like [`Connection::connect_to_next`]. The error names a master that is up, but may not be sent the token.
    fn open_next(&mut self) -> Result<(), Option<ConnectionError>> {
        let own = self.address.clone();
        let mut refusal = None;
        for other in self.masters.others(&own) {
            self.address = other;
            match self.open() {
                Ok(()) => return Ok(()),
                Err(error @ ConnectionError::Unencrypted(_)) => refusal = refusal.or(Some(error)),
                Err(_) => {}
            }
        }
        self.address = own;
        Err(refusal)
    }

    fn open(&mut self) -> Result<(), ConnectionError> {
        let opened = self.log_in(true).inspect_err(|_| self.disconnect());
        self.masters.on_opened(&self.address, &opened);
        self.may_fail_over &= opened.is_err();
        // No request was sent yet, so report a failure to connect rather than a lost request.
        opened.map_err(|error| match error {
            error if error.is_lost() => ConnectionError::Connect(self.address.clone(), io::Error::other(error)),
            ConnectionError::NoAnswer(address, wait) if self.masters.has_multiple() => {
                ConnectionError::NoConnection(address, wait)
            }
            // A TLS failure in a known cluster suggests that another program now uses this master's address, so treat
            // the master as unreachable.
            ConnectionError::Tls(address, error) if self.masters.has_multiple() && self.masters.has_discovered() => {
                ConnectionError::Connect(address, error)
            }
            error => error,
        })
    }

    /// Connects and performs the handshake. If the token is refused and `may_retry` is set, tries once more with the
    /// token file's other token (its previous or its current one), if there is one.
    fn log_in(&mut self, may_retry: bool) -> Result<(), ConnectionError> {
        self.open_stream()?;
        let Some(login) = self.credentials.login.clone() else { return self.handshake(None) };
        let token = login.token();
        let outcome = self.handshake(Some(token.clone()));
        let answer = match &outcome {
            Ok(()) => Ok(()),
            Err(ConnectionError::Login(_, error)) if is_denial(&error.code) => Err(error.detail.as_str()),
            Err(ConnectionError::Connect(_, error)) if error.get_ref().is_some_and(|why| why.is::<OtherSecret>()) => {
                Err(OTHER_SECRET)
            }
            Err(_) => return outcome,
        };
        if login.record_outcome(&token, answer) && may_retry { self.log_in(false) } else { outcome }
    }

    fn handshake(&mut self, mut token: Option<Token>) -> Result<(), ConnectionError> {
        let are_several = self.masters.has_multiple();
        let mut has_proved = false;
        if let Some(own) = &token {
            let needs_proof = self.credentials.presentation(self.stream(), &self.address)? == Presentation::Proof;
            let is_stranger = self.link.as_ref().is_some_and(|link| link.is_stranger);
            if needs_proof || is_stranger || are_several || self.masters.is_protected() {
                match self.verify_secret(own)? {
                    Some(proof) if needs_proof => {
                        self.exchange(Body::Auth(Box::new(Auth::Prove { proof })))?;
                        has_proved = true;
                        token = None;
                    }
                    Some(_) => {}
                    None if is_stranger => return Err(ConnectionError::OtherAccount(self.address.clone())),
                    None => token = None,
                }
            }
        }
        // With several masters, greet the node even without a token, to detect an unresponsive one before a job is
        // sent to it. Also greet a master that had another protocol number, which it may still have.
        let needs_greeting = self.always_greets || are_several || self.masters.has_other_protocol(&self.address);
        if token.is_none() && !has_proved && !needs_greeting {
            return Ok(());
        }
        let is_known = match self.greet(token)? {
            Some(Body::HelloAnswer(hello)) => {
                let is_known = self.masters.on_hello(&self.address, &hello);
                if is_known && hello.protocol.is_other() && !self.accepts_any_protocol {
                    return Err(ConnectionError::OtherProtocol(self.address.clone(), hello.protocol.0));
                }
                is_known
            }
            // The peer may be a third-party program that does not understand the greeting but can serve the request.
            // Accept it unless the client is choosing among several masters.
            _ => !are_several,
        };
        if is_known { Ok(()) } else { Err(self.untrusted_error("the node is not a master of the same cluster")) }
    }

    fn stream(&self) -> &BlockingStream {
        &self.link.as_ref().expect("the handshake has an open connection").stream
    }

    /// Challenges the node to prove that it knows the secret that signed `token`. Returns the client's own proof, or
    /// `None` if the node offers no proof and the cluster is not known to be secured. Any other missing or wrong proof
    /// is an error.
    fn verify_secret(&mut self, token: &Token) -> Result<Option<String>, ConnectionError> {
        let to = self.masters.challenge_addresses(&self.address, self.stream());
        let nonce = marked_nonce(token);
        let challenge = Challenge::new(token, &nonce, &join_addresses(&to));
        let claims = Some(unsigned(token).to_owned());
        match self.exchange(Body::Auth(Box::new(Auth::Challenge { nonce, claims, to })))? {
            Some(Body::AuthProof(answer))
                if challenge.verify_proof(ProofSide::Callee, &answer.nonce, &answer.proof) =>
            {
                Ok(Some(challenge.proof(ProofSide::Caller, &answer.nonce)))
            }
            Some(Body::AuthProof(_)) => Err(self.untrusted_error(OtherSecret)),
            _ if self.masters.is_protected() => {
                Err(self.untrusted_error("the node did not prove that it has the cluster's secret"))
            }
            _ => Ok(None),
        }
    }

    /// Sends HELLO, with the token if there is one. Returns the answer like [`Connection::exchange`].
    fn greet(&mut self, token: Option<Token>) -> Result<Option<Body>, ConnectionError> {
        if self.accepts_any_protocol {
            return self.exchange(token.map_or(Body::Hello, Body::Login));
        }
        let mut line = Vec::new();
        wire::encode_client_greeting(token.as_ref(), &mut line);
        self.exchange_line(&line)
    }

    /// Sends a handshake message. Returns the answer, or `None` if it cannot be decoded.
    fn exchange(&mut self, body: Body) -> Result<Option<Body>, ConnectionError> {
        let mut line = Vec::new();
        wire::encode(&Message::plain(body), &mut line);
        self.exchange_line(&line)
    }

    fn exchange_line(&mut self, line: &[u8]) -> Result<Option<Body>, ConnectionError> {
        self.write(line)?;
        let answer = self.answer(Some(Instant::now() + self.socket_timeout()))?;
        if let Some(link) = &mut self.link {
            link.answers = 0;
        }
        let address = self.address.clone();
        match wire::decode(answer.as_bytes()).ok().map(|message| message.body) {
            Some(Body::Error(error)) if is_denial(&error.code) => Err(ConnectionError::Login(address, error)),
            Some(Body::Error(error)) if error.code == ErrorCode::OtherProtocol => {
                Err(ConnectionError::Login(address, error))
            }
            Some(Body::Error(error)) if error.retry => {
                Err(ConnectionError::Connect(address.clone(), io::Error::other(refusal(&address, &error))))
            }
            body => Ok(body),
        }
    }

    /// The error for a node that is not trusted with requests. With several masters, it counts as unreachable.
    fn untrusted_error(&self, why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ConnectionError {
        let address = self.address.clone();
        if self.masters.has_multiple() {
            return ConnectionError::Connect(address, io::Error::other(why));
        }
        let why = why.into().to_string();
        ConnectionError::Login(address, Box::new(ErrorAnswer { task: "HELLO".to_owned(), ..unauthorized(why) }))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};
    use std::time::Duration;

    use super::*;
    use crate::credentials::{Credentials, TokenSource};
    use crate::masters::KnownMasters;
    use crate::scripted::peer;

    #[test]
    fn a_master_with_another_protocol_number_gets_no_request_unless_any_number_will_do() {
        let address = peer(|stream| {
            let hello = serde_json::json!({
                "TASK": "HELLO", "RESPONSE": "OK", "SERVER_ID": "a", "NAME": "a", "ADDRESS": "127.0.0.1:1",
                "ROLE": "master", "GROUP": "default", "VERSION": "9.0.0", "PROTOCOL": 9, "DIALECTS": ["native"],
                "LINE_BYTES": 65536, "SECRET": false, "UPTIME_MS": 1, "HEARTBEATS": 0, "INTERVAL_MS": 1, "TIMEOUT_MS": 3,
            });
            let mut writer = stream.get_ref().try_clone().unwrap();
            stream.lines().map_while(Result::ok).for_each(|_| writeln!(writer, "{hello}").unwrap());
        });
        let login = Some(TokenSource::Fixed(Token::new("head.claims.signature")));
        let mut connection = Connection::new(address, Duration::from_secs(20))
            .with_credentials(Credentials { login, ..Credentials::default() });
        let error = connection.connect().unwrap_err();
        assert!(matches!(error, ConnectionError::OtherProtocol(_, 9)), "{error}");
        assert!(error.to_string().ends_with("upgrade this client"), "{error}");
        connection.with_any_protocol().connect().unwrap();
    }

    #[test]
    fn one_of_several_addresses_gets_no_token_without_a_proof_of_its_secret() {
        let (sender, lines) = crossbeam_channel::unbounded();
        let untrusted_peer = peer(move |stream| {
            let mut writer = stream.get_ref().try_clone().unwrap();
            for line in stream.lines().map_while(Result::ok) {
                sender.send(line).unwrap();
                let digits = "0".repeat(32);
                let proof =
                    format!(r#"{{"TASK":"AUTH","RESPONSE":"OK","NONCE":"{digits}","PROOF":"{digits}{digits}"}}"#);
                writeln!(writer, "{proof}").unwrap();
            }
        });
        let login = Some(TokenSource::Fixed(Token::new("head.claims.signature")));
        let masters = KnownMasters::new(untrusted_peer, [peer(drop)]);
        let mut connection =
            masters.connection(Duration::from_secs(20), Credentials { login, ..Credentials::default() });
        assert!(matches!(connection.connect(), Err(ConnectionError::Connect(..))));
        let lines: Vec<String> = lines.try_iter().collect();
        assert!(lines.len() == 1 && !lines[0].contains("signature"), "{lines:?}");
    }
}
