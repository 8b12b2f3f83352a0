//! Watches the secret file and the directory `FILE.accepted`, so that a running cluster can rotate its secret.
//!
//! A process signs and encrypts with the secret in the file, and also accepts those in the directory. A change that
//! cannot be read, or that would cut the process off from its cluster, is logged and not applied.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use super::{Secret, SecretError, SecretKey};

/// The interval for polling the files. A change is applied once two polls agree, since a file may be half written.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// The number of secrets is limited because a forged packet or token is tried against each one.
const MAX_SECRETS: usize = 4;

impl Secret {
    /// Like [`Secret::read`], but also accepts up to three other secrets, one from each file in the optional directory
    /// `PATH.accepted`. A background thread applies changes within about a second, provided that at least one existing
    /// secret remains.
    pub fn watch(path: impl AsRef<Path>) -> Result<Secret, SecretError> {
        let path = path.as_ref();
        // Do not watch anything but a regular file: a pipe can be read only once.
        if !path.is_file() {
            return Secret::read(path);
        }
        let keys = read_keys(path)?;
        let secret = Secret::from_keys(&keys);
        let weak = Arc::downgrade(&secret.0);
        let file = path.to_owned();
        let follow = move || {
            let mut seen = Ok(keys);
            let mut is_handled = true;
            loop {
                thread::sleep(RELOAD_INTERVAL);
                let Some(secret) = weak.upgrade().map(Secret) else { return };
                let found = read_keys(&file).map_err(|error| error.to_string());
                if found != seen {
                    seen = found;
                    is_handled = false;
                } else if !std::mem::replace(&mut is_handled, true)
                    && let Err(error) = found.and_then(|keys| secret.rotate(&keys))
                {
                    log::warn!("secret: {error}; the previous secrets stay in use");
                }
            }
        };
        let spawned = thread::Builder::new().name("secret".into()).spawn(follow);
        spawned.map(|_| secret).map_err(|error| SecretError::File(path.to_owned(), error))
    }

    fn rotate(&self, keys: &[SecretKey]) -> Result<(), String> {
        if !keys.iter().any(|key| self.accepts(key.fingerprint)) {
            return Err("replacing all secrets at once needs a restart (see `mutirao help admin secret`)".to_owned());
        }
        let before = std::mem::replace(&mut *self.keys(), keys.into());
        // Each step of a rotation is logged with different wording, because the log suppresses lines that differ only
        // in numbers.
        match (keys[0].fingerprint.0, keys.len() - 1) {
            (used, 0) => log::info!("secret: only the secret with fingerprint {used:016x} is accepted now"),
            (used, others) if before[0] == keys[0] => {
                log::info!("secret: still using the secret with fingerprint {used:016x}, and accepting {others} more")
            }
            (used, others) => {
                log::info!("secret: switched to the secret with fingerprint {used:016x}, and accepting {others} more")
            }
        }
        Ok(())
    }
}

/// Reads the current key from `path`, followed by the keys in `PATH.accepted`.
pub fn read_keys(path: &Path) -> Result<Vec<SecretKey>, SecretError> {
    let mut keys = vec![Secret::read(path)?.current()];
    let mut directory = path.to_owned();
    directory.as_mut_os_string().push(".accepted");
    let failed = |error| SecretError::File(directory.clone(), error);
    let mut files: Vec<PathBuf> = match fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(keys),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()).map_err(failed)?,
    };
    // Skip hidden files, which editors and copying tools create.
    files.retain(|file| file.is_file() && file.file_name().is_some_and(|it| !it.as_encoded_bytes().starts_with(b".")));
    files.sort();
    for file in files {
        let key = Secret::read(&file).map(|secret| secret.current()).map_err(|error| match error {
            SecretError::File(..) => error,
            _ => SecretError::File(file, io::Error::other(error)),
        })?;
        if !keys.contains(&key) {
            keys.push(key);
        }
    }
    if keys.len() > MAX_SECRETS {
        return Err(failed(io::Error::other(format!("expected at most {} other secrets", MAX_SECRETS - 1))));
    }
    Ok(keys)
}
