//! The secret and the authority of a protected cluster. `node up` and `node admin setup` both build on this.

use std::path::Path;

use mutirao_auth::Secret;
use rcgen::KeyPair;

use crate::Outcome;
use crate::certificates::{self, Authority};

pub struct Keys {
    pub secret: Secret,
    authority: Authority,
}

impl Keys {
    /// Reads `secret`, `ca.pem` and `ca.key` in `dir`. Missing ones are created, unless `signed` names something that
    /// depends on them.
    pub fn open(dir: &Path, signed: Option<&Path>) -> Outcome<Keys> {
        let secret = match dir.join("secret") {
            path if path.exists() => Secret::read(path)?,
            path if signed.is_some() => Err(format!("{} is missing; restore it from a master", path.display()))?,
            path => Secret::create(path)?,
        };
        certificates::add_authority(dir, signed)?;
        Ok(Keys { secret, authority: certificates::read_authority(dir)? })
    }

    /// The certificate (PEM) of a master with these names and addresses, of which there is at least one.
    pub fn certificate(&self, key: &KeyPair, hosts: &[String], days: u32) -> Outcome<String> {
        certificates::sign(&self.authority, key, &hosts[0], &certificates::names_of_master(hosts), days)
    }
}
