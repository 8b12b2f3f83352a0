//! HTTP requests on a [`Connection`], with its token and certificates. It reads what nodes send: bodies with a length.

use std::io::ErrorKind;
use std::time::Instant;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Connection, ConnectionError, Link, is_timeout};
use crate::ask::{AskError, unexpected};
use mutirao_wire::{Address, ErrorAnswer, ErrorCode, MAX_HOPS};

/// Enough for the state of a cluster with 100,000 workers.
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
            match self.request_once(&what, body).inspect_err(|_| self.hang_up())? {
                (307, Some(address), _) => (self.address, self.link) = (address, None),
                (status, _, body) => {
                    let strange = || unexpected(&self.address, &format!("{status} {}", String::from_utf8_lossy(&body)));
                    if status == 200 {
                        return serde_json::from_slice(&body).map_err(|_| strange());
                    }
                    let error: Value = serde_json::from_slice(&body).unwrap_or_default();
                    let (code, detail) = error["error"].as_str().zip(error["detail"].as_str()).ok_or_else(strange)?;
                    let retry = error["retry"] == true;
                    let error = ErrorAnswer { retry, ..ErrorAnswer::new(what, ErrorCode::parse(code), detail) };
                    return Err(AskError::Refused(self.address.clone(), error));
                }
            }
        }
        Err(AskError::Redirected(self.address.clone()))
    }

    /// Returns the status, the node in `Location`, and the body.
    fn request_once(&mut self, what: &str, body: &str) -> Result<(u16, Option<Address>, Vec<u8>), AskError> {
        if self.link.as_mut().is_none_or(Link::is_closed) {
            self.dial()?;
        }
        let (address, wait, began) = (self.address.clone(), self.wait(), Instant::now());
        let token =
            self.credentials.login.as_ref().map(|it| format!("Authorization: Bearer {}\r\n", it.token().expose()));
        let length = (!body.is_empty()).then(|| format!("Content-Length: {}\r\n", body.len()));
        let fields: String = token.into_iter().chain(length).collect();
        self.write(format!("{what} HTTP/1.1\r\nHost: {address}\r\n{fields}\r\n{body}").as_bytes())?;
        let link = self.link.as_mut().expect("the request was written to it");
        let error = loop {
            let mut fields = [httparse::EMPTY_HEADER; 64];
            let mut head = httparse::Response::new(&mut fields);
            let strange = || unexpected(&address, String::from_utf8_lossy(&link.buffer).lines().next().unwrap_or(""));
            let parsed = head.parse(&link.buffer).ok().filter(|_| link.buffer.len() <= MAX_RESPONSE_BYTES);
            if let httparse::Status::Complete(start) = parsed.ok_or_else(strange)? {
                let field = |name| {
                    str::from_utf8(head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?.value).ok()
                };
                let length: usize = field("content-length").and_then(|text| text.parse().ok()).ok_or_else(strange)?;
                if link.buffer.len() - start >= length {
                    let location = field("location").and_then(|url| url.split('/').nth(2)?.parse().ok());
                    let closes = field("connection") == Some("close");
                    let response =
                        (head.code.unwrap_or(0), location, std::mem::take(&mut link.buffer).split_off(start));
                    if closes {
                        self.hang_up();
                    }
                    return Ok(response);
                }
            }
            let Some(left) = wait.checked_sub(began.elapsed()) else { break ConnectionError::NoAnswer(address, wait) };
            match link.read(Some(left)) {
                Ok(0) => break ConnectionError::Closed(address),
                Ok(_) => {}
                Err(error) if is_timeout(&error) || error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::InvalidData => break ConnectionError::Tls(address, error),
                Err(error) => break ConnectionError::Broken(address, error),
            }
        };
        Err(error.into())
    }
}
