//! Opens a [`Connection`]: chooses a master that is there, makes sure that it belongs to the cluster, and logs in.
//!
//! An address proves nothing, because another program may listen where a master was. So the token goes unchecked only
//! to the one address that the user has named, and only until that has turned out to be protected. In all other cases
//! the node must first prove that it knows the secret with which the token was made.

use std::io;
use std::time::Instant;

use mutirao_auth::{Challenge, Side, marked_nonce, unauthorized, unsigned};
use mutirao_wire as wire;
use mutirao_wire::{Address, Auth, Body, ErrorAnswer, Message, NEWER_JOBS, Token, batch, checkpoint};

use super::{Connection, ConnectionError};
use crate::ask::{is_denial, refusal};

const OTHER_SECRET: &str = "the token was made with a secret that it does not have";

/// The error for a node with another secret.
#[derive(Debug, thiserror::Error)]
#[error("{OTHER_SECRET}")]
struct OtherSecret;

impl super::Link {
    fn obeys(&self, option: &str) -> bool {
        match option {
            batch::OPTIONS => self.has_batch_records,
            checkpoint::OPTIONS => self.has_checkpoints,
            _ => self.is_newer,
        }
    }
}

impl Connection {
    /// Connects unless there is an open connection. Afterwards [`Connection::address`] is the master that was chosen.
    pub fn connect(&mut self) -> Result<(), ConnectionError> {
        if self.link.as_mut().is_some_and(|link| !link.stream.is_closed()) {
            self.is_free = false;
            return Ok(());
        }
        let Err(error) = self.open() else { return Ok(()) };
        if self.is_free && self.open_another() { Ok(()) } else { Err(error) }
    }

    /// From now on, connects only to masters that know this `newer_option` of a job, and connects at once unless it is
    /// `None`. Each new connection is checked, because a master may be replaced by an older one.
    ///
    /// An open connection that was not checked is closed, so no answer must be outstanding.
    pub fn require(&mut self, newer_option: Option<&'static str>) -> Result<(), ConnectionError> {
        self.newer_option = newer_option;
        let Some(option) = newer_option else { return Ok(()) };
        self.link.take_if(|link| !link.obeys(option));
        self.connect()
    }

    /// Connects to the next master that is there. Returns false, and keeps its address, if there is none.
    pub fn open_another(&mut self) -> bool {
        let own = self.address.clone();
        for other in self.masters.others(&own) {
            self.address = other;
            if self.open().is_ok() {
                return true;
            }
        }
        self.address = own;
        false
    }

    fn open(&mut self) -> Result<(), ConnectionError> {
        let opened = self.log_in(true).inspect_err(|_| self.hang_up());
        self.masters.reached(&self.address, opened.is_ok());
        let opened = opened.and_then(|()| match self.newer_option {
            Some(option) if self.link.take_if(|link| !link.obeys(option)).is_some() => {
                Err(ConnectionError::OlderMaster(self.address.clone(), option))
            }
            _ => Ok(()),
        });
        self.is_free &= opened.is_err();
        // No request was sent, so nobody must take it for lost.
        opened.map_err(|error| match error {
            error if error.is_lost() => ConnectionError::Connect(self.address.clone(), io::Error::other(error)),
            ConnectionError::NoAnswer(address, wait) if self.masters.are_several() => {
                ConnectionError::NoConnection(address, wait)
            }
            // Another program has taken the address of a master.
            ConnectionError::Tls(address, error) if self.masters.are_several() && self.masters.have_answered() => {
                ConnectionError::Connect(address, error)
            }
            error => error,
        })
    }

    /// Connects and greets. `may_retry`: if a renewed token is refused, the previous one is tried, and the reverse.
    fn log_in(&mut self, may_retry: bool) -> Result<(), ConnectionError> {
        self.dial()?;
        let Some(login) = self.credentials.login.clone() else { return self.greet(None) };
        let token = login.token();
        let greeted = self.greet(Some(token.clone()));
        let answer = match &greeted {
            Ok(()) => Ok(()),
            Err(ConnectionError::Login(_, error)) => Err(error.detail.as_str()),
            Err(ConnectionError::Connect(_, error)) if error.get_ref().is_some_and(|why| why.is::<OtherSecret>()) => {
                Err(OTHER_SECRET)
            }
            Err(_) => return greeted,
        };
        if login.answered(&token, answer) && may_retry { self.log_in(false) } else { greeted }
    }

    fn greet(&mut self, mut token: Option<Token>) -> Result<(), ConnectionError> {
        let are_several = self.masters.are_several();
        if let Some(own) = &token
            && (are_several || self.masters.is_protected())
            && !self.is_proved_for(own)?
        {
            token = None;
        }
        // With several masters, a greeting also shows that this one is silent before a job is entrusted to it.
        let must_ask = are_several || self.newer_option.is_some();
        let Some(greeting) = token.map(Body::Login).or(must_ask.then_some(Body::Hello)) else { return Ok(()) };
        let is_known = match self.exchange(greeting)? {
            Some(Body::HelloAnswer(hello)) => {
                let is_newer = hello.dialects.iter().any(|word| word == NEWER_JOBS);
                if let Some(link) = &mut self.link {
                    link.is_newer = is_newer;
                    link.has_checkpoints = hello.dialects.iter().any(|word| word == checkpoint::MARK);
                    link.has_batch_records = hello.dialects.iter().any(|word| word == batch::MARK);
                }
                self.masters.greeted(&self.address, &hello)
            }
            // A program that knows no tokens may serve the request all the same.
            _ => !are_several,
        };
        if is_known { Ok(()) } else { Err(self.stranger("it is not a master of the same cluster")) }
    }

    /// Lets the node prove that it has the secret of the token. False: it has no secret, nor has the rest of the
    /// cluster.
    fn is_proved_for(&mut self, token: &Token) -> Result<bool, ConnectionError> {
        // The address in the challenge keeps a stranger from passing it on to a real master. An address that the user
        // has chosen is left out, so that it may be a forwarded port.
        let reached = self.link.as_ref().and_then(|link| link.stream.socket.peer_addr().ok()).map(Address::of);
        let mut to: Vec<Address> = [self.address.clone()].into_iter().chain(reached).collect();
        to.retain(|_| self.masters.is_learnt(&self.address));
        let nonce = marked_nonce(token);
        let challenge = Challenge::new(token, &nonce, &to.iter().map(Address::to_string).collect::<Vec<_>>().join(","));
        let claims = Some(unsigned(token).to_owned());
        match self.exchange(Body::Auth(Box::new(Auth::Challenge { nonce, claims, to })))? {
            Some(Body::AuthProof(answer)) if challenge.is_proved(Side::Callee, &answer.nonce, &answer.proof) => {
                Ok(true)
            }
            Some(Body::AuthProof(_)) => Err(self.stranger(OtherSecret)),
            _ if self.masters.is_protected() => Err(self.stranger("it has not proved the secret of the cluster")),
            _ => Ok(false),
        }
    }

    /// Sends a line that comes before the first request, and returns the answer if that is a message.
    fn exchange(&mut self, body: Body) -> Result<Option<Body>, ConnectionError> {
        let mut line = Vec::new();
        wire::encode(&Message::plain(body), &mut line);
        self.write(&line)?;
        let answer = self.answer(Some(Instant::now() + self.wait()))?;
        if let Some(link) = &mut self.link {
            link.answers = 0;
        }
        let address = self.address.clone();
        match wire::decode(answer.as_bytes()).ok().map(|message| message.body) {
            Some(Body::Error(error)) if is_denial(&error.code) => Err(ConnectionError::Login(address, error)),
            Some(Body::Error(error)) if error.retry => {
                Err(ConnectionError::Connect(address.clone(), io::Error::other(refusal(&address, &error))))
            }
            body => Ok(body),
        }
    }

    /// The error for a node that gets no request. Among several masters, it counts as one that is away.
    fn stranger(&self, why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> ConnectionError {
        let address = self.address.clone();
        if self.masters.are_several() {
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
    use crate::credentials::{Credentials, Login};
    use crate::masters::Masters;
    use crate::scripted::peer;

    #[test]
    fn one_of_several_addresses_gets_no_token_without_a_proof_of_its_secret() {
        let (heard, lines) = crossbeam_channel::unbounded();
        let stranger = peer(move |stream| {
            let mut writer = stream.get_ref().try_clone().unwrap();
            for line in stream.lines().map_while(Result::ok) {
                heard.send(line).unwrap();
                let digits = "0".repeat(32);
                let proof =
                    format!(r#"{{"TASK":"AUTH","RESPONSE":"OK","NONCE":"{digits}","PROOF":"{digits}{digits}"}}"#);
                writeln!(writer, "{proof}").unwrap();
            }
        });
        let login = Some(Login::Fixed(Token::new("head.claims.signature")));
        let masters = Masters::new(stranger, [peer(drop)]);
        let mut talk = masters.connection(Duration::from_secs(20), Credentials { login, certificates: None });
        assert!(matches!(talk.connect(), Err(ConnectionError::Connect(..))));
        let lines: Vec<String> = lines.try_iter().collect();
        assert!(lines.len() == 1 && !lines[0].contains("signature"), "{lines:?}");
    }

    /// A master that has these dialects on its connections, one after the other, and closes each after one request.
    /// Also returns the requests that it gets.
    fn master(mut dialects: Vec<&'static str>) -> (Address, crossbeam_channel::Receiver<String>) {
        let (heard, requests) = crossbeam_channel::unbounded();
        let address = peer(move |stream| {
            let hello = serde_json::json!({
                "TASK": "HELLO", "RESPONSE": "OK", "SERVER_ID": "a", "NAME": "a", "ADDRESS": "127.0.0.1:1",
                "ROLE": "master", "GROUP": "default", "VERSION": "0.1.0", "DIALECTS": [dialects.remove(0)],
                "LINE_BYTES": 65536, "SECRET": false, "UPTIME_MS": 1, "HEARTBEATS": 0, "INTERVAL_MS": 1, "TIMEOUT_MS": 3,
            });
            let mut writer = stream.get_ref().try_clone().unwrap();
            for line in stream.lines().map_while(Result::ok) {
                if !line.contains("HELLO") {
                    return heard.send(line).unwrap();
                }
                writeln!(writer, "{hello}").unwrap();
            }
        });
        (address, requests)
    }

    fn submit_for_a_week(talk: &mut Connection) -> String {
        let job = wire::Submit { timeout: Some(7 * wire::MAX_WAIT), ..crate::scripted::submit(None) };
        crate::ask::ask(talk, Body::Submit(Box::new(job)), Duration::ZERO).unwrap_err().to_string()
    }

    #[test]
    fn a_master_that_is_replaced_by_an_older_one_gets_no_further_job_with_a_newer_option() {
        let (address, requests) = master(vec![NEWER_JOBS, "native"]);
        let mut talk = Connection::new(address, Duration::from_secs(20));
        assert!(submit_for_a_week(&mut talk).contains("closed the connection"));
        let error = submit_for_a_week(&mut talk);
        assert!(error.contains("older version, which does not know a time limit above 24 h"), "{error}");
        assert_eq!(requests.len(), 1);
    }

    #[test]
    fn of_several_masters_a_newer_one_gets_the_job_with_a_newer_option() {
        let (older, at_older) = master(vec!["native"]);
        let (newer, at_newer) = master(vec![NEWER_JOBS]);
        let masters = Masters::new(older.clone(), [newer]);
        submit_for_a_week(&mut masters.connection(Duration::from_secs(20), Credentials::default()));
        assert_eq!((at_older.len(), at_newer.len()), (0, 1));
        assert!(!masters.is_away(&older));
    }
}
