//! HTTP requests on a [`Connection`], with its token and certificates.

use std::io::{self, BufReader, ErrorKind};
use std::time::Instant;

use mutirao_transport::blocking::http::{self, ResponseInfo};
use mutirao_transport::exposure::ExposedToken;
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, MAX_HOPS};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Connection, ConnectionError, is_timeout};
use crate::ask::{AskError, unexpected};

/// The maximum response size, which is enough for the state of a cluster with 100,000 workers.
const MAX_RESPONSE_BYTES: usize = 32 << 20;

impl Connection {
    /// Gets a JSON document. After a redirect, the connection stays with the new node.
    pub fn get<T: DeserializeOwned>(&mut self, target: &str) -> Result<T, AskError> {
        self.request("GET", target, "")
    }

    /// Like [`Connection::get`], with POST and a body.
    pub fn post<T: DeserializeOwned>(&mut self, target: &str, body: &Value) -> Result<T, AskError> {
        self.request("POST", target, &body.to_string())
    }

    fn request<T: DeserializeOwned>(&mut self, method: &str, target: &str, body: &str) -> Result<T, AskError> {
        let what = format!("{method} {target}");
        for _ in 0..=MAX_HOPS {
            match self.request_once(method, target, body).inspect_err(|_| self.disconnect())? {
                (307, Some(address), _) => (self.address, self.link) = (address, None),
                (status, _, body) => {
                    let invalid = || unexpected(&self.address, &format!("{status} {}", String::from_utf8_lossy(&body)));
                    if status == 200 {
                        return serde_json::from_slice(&body).map_err(|_| invalid());
                    }
                    let error: Value = serde_json::from_slice(&body).unwrap_or_default();
                    let (code, detail) = error["error"].as_str().zip(error["detail"].as_str()).ok_or_else(invalid)?;
                    let retry = error["retry"] == true;
                    let error = ErrorAnswer { retry, ..ErrorAnswer::new(what, ErrorCode::parse(code), detail) };
                    return Err(AskError::Refused(self.address.clone(), error));
                }
            }
        }
        Err(AskError::Redirected(self.address.clone()))
    }

    /// Returns the status, the node in `Location`, and the body.
    fn request_once(
        &mut self,
        method: &str,
        target: &str,
        body: &str,
    ) -> Result<(u16, Option<Address>, Vec<u8>), AskError> {
        if self.link.as_mut().is_none_or(|link| link.stream.is_closed()) {
            // With several masters, first connect with the native protocol, because HTTP cannot choose a master or
            // verify it before it gets the token.
            if self.masters.has_multiple() {
                self.connect()?;
            }
            self.open_stream()?;
            if !self.masters.has_multiple() && self.link.take_if(|link| link.is_stranger).is_some() {
                self.connect()?;
                self.open_stream()?;
            }
        }
        let address = self.address.clone();
        let wait = self.socket_timeout();
        let began = Instant::now();
        let failed = |error: io::Error| match error.kind() {
            ErrorKind::UnexpectedEof => ConnectionError::Closed(address.clone()),
            _ if error.get_ref().is_some_and(|why| why.is::<ExposedToken>()) => {
                ConnectionError::Unencrypted(address.clone())
            }
            ErrorKind::InvalidData => ConnectionError::Tls(address.clone(), error),
            _ if is_timeout(&error) => ConnectionError::NoAnswer(address.clone(), wait),
            _ => ConnectionError::Broken(address.clone(), error),
        };
        let token = self.credentials.login.as_ref().map(|login| login.token());
        let stream = &mut self.link.as_mut().expect("the connection is open").stream;
        stream.deadline = Some(began + wait);
        let login = self.credentials.authorization(token.as_ref(), stream, (&self.masters, &address), target);
        let length = (!body.is_empty()).then(|| format!("Content-Length: {}\r\n", body.len()));
        let fields = login.map_err(failed)? + &length.unwrap_or_default();
        self.write((http::request(method, target, &address, &fields) + body).as_bytes())?;
        let stream = &mut self.link.as_mut().expect("the request was written to it").stream;
        let mut from = BufReader::new(&mut *stream);
        let head = ResponseInfo::read(&mut from).map_err(failed)?.map_err(|line| unexpected(&address, &line.0))?;
        let mut body = Vec::new();
        head.read_body(&mut from, MAX_RESPONSE_BYTES, &mut body).map_err(failed)?;
        stream.deadline = None;
        if let Some((login, token)) = self.credentials.login.as_ref().zip(token) {
            login.record_outcome(
                &token,
                if head.status == 401 { Err("the token is not valid on that node") } else { Ok(()) },
            );
        }
        if !head.keep_alive {
            self.disconnect();
        }
        Ok((head.status, head.location.and_then(|url| url.split('/').nth(2)?.parse().ok()), body))
    }
}
