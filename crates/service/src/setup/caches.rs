//! Keeps the caches of users' private homes among the setups' directories, so that they have the same limits and are
//! evicted in the same way. Each is `setups/home-DIGEST/files`.

use std::io;
use std::sync::Arc;

use super::{SetupCache, SetupEntry, SetupKey, SetupLease, SetupState, contents};

const PREFIX: &str = "home-";

/// One job's access to the caches of its user.
#[derive(Debug)]
pub struct CacheAccess {
    pub setups: Arc<SetupCache>,
    /// Identifies the master, the user, and whether the job is sandboxed.
    pub owner: String,
}

impl CacheAccess {
    /// Leases the caches of the home with this `name`. They are emptied first if they exceed `max_bytes`.
    pub(crate) fn lease(&self, name: &str, max_bytes: u64) -> io::Result<SetupLease> {
        let name = format!("{PREFIX}{}", contents::digest_of(format!("{name} {}", self.owner).as_bytes()));
        let root = self.setups.cache_dir.join(&name);
        if max_bytes < u64::MAX && contents::age_and_bytes(&root).1 > max_bytes {
            self.setups.delete(name.as_ref());
        }
        let key = SetupKey { family: name.clone(), version: String::new(), run: String::new() };
        let mut table = self.setups.table();
        if contents::touch(&root).is_err() {
            mutirao_os::create_scratch_dir(&root.join(contents::FILES))?;
            contents::record_size(&root)?;
        }
        let at = table.dirs.iter().position(|entry| entry.name == name).unwrap_or(table.dirs.len());
        if at == table.dirs.len() {
            table.dirs.push(SetupEntry::new(name, key.clone()));
        }
        table.dirs[at].state = SetupState::Modified;
        Ok(self.setups.lease(&mut table.dirs[at], &key))
    }
}

impl SetupCache {
    /// Measures the caches that jobs have used since the last call, and applies the limits.
    pub fn trim_home_caches(&self) {
        let mut used = Vec::new();
        for entry in self.table().dirs.iter_mut().filter(|entry| entry.name.starts_with(PREFIX)) {
            if matches!(entry.state, SetupState::Modified) {
                used.push(self.cache_dir.join(&entry.name));
            }
            if entry.users == 0 {
                entry.state = SetupState::Preparing;
            }
        }
        for root in &used {
            // The former size counts until the next call.
            let _: io::Result<()> = contents::record_size(root);
        }
        if !used.is_empty() {
            self.trim();
        }
    }
}
