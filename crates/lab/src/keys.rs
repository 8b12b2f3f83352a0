//! The secret and the certificate authority of a secured cluster. Used by both `mutirao up` and `mutirao admin setup`.

use std::path::Path;

use mutirao_auth::Secret;
use rcgen::KeyPair;

use crate::LabResult;
use crate::certificates::{self, CaIssuer};

pub struct ClusterKeys {
    pub secret: Secret,
    ca: CaIssuer,
}

impl ClusterKeys {
    /// Loads `secret`, `ca.pem` and `ca.key` from `dir`, and creates any that are missing. `signed` is the path of an
    /// existing file or directory that depends on these keys, if there is one. In that case a missing file is an error.
    pub fn open(dir: &Path, signed: Option<&Path>) -> LabResult<ClusterKeys> {
        let secret = match dir.join("secret") {
            path if path.exists() => Secret::read(path)?,
            path if signed.is_some() => Err(format!("{} is missing; restore it from a master", path.display()))?,
            path => Secret::create(path)?,
        };
        certificates::ensure_ca(dir, signed)?;
        Ok(ClusterKeys { secret, ca: certificates::load_ca(dir)? })
    }

    /// Issues a PEM certificate for a master with these host names and addresses. `hosts` must not be empty.
    pub fn certificate(&self, key: &KeyPair, hosts: &[String], days: u32) -> LabResult<String> {
        certificates::sign(&self.ca, key, &hosts[0], &certificates::master_alt_names(hosts), days)
    }
}
