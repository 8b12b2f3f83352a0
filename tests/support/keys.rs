//! Creates cluster secrets and signed tokens for tests.

use base64::prelude::*;
use mutirao::TokenRole::{self, Admin};
use mutirao::{Secret, TokenRequest};
use ring::hmac;
use serde_json::{Value, json};

use super::NodeProcess;
use super::timeouts::with_long_timeout;
use super::web::request;

/// A cluster secret, stored in a temporary directory.
pub(crate) struct TestSecret {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) path: String,
    secret: Secret,
}

impl TestSecret {
    pub(crate) fn new() -> TestSecret {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret").display().to_string();
        TestSecret { secret: Secret::create(&path).unwrap(), dir, path }
    }

    pub(crate) fn text(&self) -> String {
        std::fs::read_to_string(&self.path).unwrap().trim().to_owned()
    }

    /// Writes a file beside the secret, and returns its path.
    pub(crate) fn file(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    pub(crate) fn token(&self, role: TokenRole, methods: &[&str]) -> String {
        let mut request = TokenRequest::new(role);
        request.methods = methods.iter().map(ToString::to_string).collect();
        self.secret.issue(&request).unwrap().expose().to_owned()
    }

    /// Builds an admin token with the given expiry time by hand, without using the library.
    pub(crate) fn expiring_at(&self, seconds: u64) -> String {
        let parts = [json!({"alg": "HS256"}), json!({"role": "admin", "exp": seconds})];
        self.signed(&parts.map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string())).join("."))
    }

    pub(crate) fn signed(&self, text: &str) -> String {
        format!("{text}.{}", BASE64_URL_SAFE_NO_PAD.encode(sign(&self.text(), text)))
    }

    pub(crate) fn master(&self, options: &[&str]) -> NodeProcess {
        NodeProcess::start(&with_long_timeout(&[&["--secret-file", &self.path, "--interval", "0.2"], options].concat()))
    }

    /// Sends an HTTP request with an admin token, and returns the body of the response.
    pub(crate) fn ask(&self, node: &NodeProcess, what: &str, body: &str) -> Value {
        request(node.port, what, &[&bearer(&self.token(Admin, &[]))], body).json()
    }
}

pub(crate) fn sign(key: &str, text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), text.as_bytes())
}

pub(crate) fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}
