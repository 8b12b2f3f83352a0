//! The secret and the authority of a protected cluster, and the options with which its nodes use what these sign.
//! `node up` and `node admin setup` both build on this.

use std::path::Path;

use mutirao_auth::Secret;
use rcgen::KeyPair;

use super::cert::{self, Authority, Outcome};

pub(crate) struct Keys {
    pub(crate) secret: Secret,
    authority: Authority,
}

impl Keys {
    /// Reads `secret`, `ca.pem` and `ca.key` in `dir`. Missing ones are created, unless `signed` names something that
    /// depends on them.
    pub(crate) fn open(dir: &Path, signed: Option<&Path>) -> Outcome<Keys> {
        let secret = match dir.join("secret") {
            path if path.exists() => Secret::read(path)?,
            path if signed.is_some() => Err(format!("{} is missing; restore it from a master", path.display()))?,
            path => Secret::create(path)?,
        };
        Ok(Keys { secret, authority: cert::authority_in(dir, signed)? })
    }

    /// The certificate (PEM) of a master with these names and addresses, of which there is at least one.
    pub(crate) fn certificate(&self, key: &KeyPair, hosts: &[String], days: u32) -> Outcome<String> {
        cert::sign(&self.authority, key, &hosts[0], &cert::names_of_master(hosts), days)
    }
}

/// The options that protect a master. `path` tells where a file of its credentials is.
pub(crate) fn master_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![
        ("secret-file", path("secret")),
        ("tls-ca", path("ca.pem")),
        ("tls-cert", path("cert.pem")),
        ("tls-key", path("cert.key")),
        // Workers, proxies and people show a token instead of a certificate.
        ("tls-client-auth", "optional".to_owned()),
    ]
}

/// Like [`master_options`], for a worker.
pub(crate) fn worker_options(path: impl Fn(&str) -> String) -> Vec<(&'static str, String)> {
    vec![("token-file", path("token")), ("tls-ca", path("ca.pem"))]
}
