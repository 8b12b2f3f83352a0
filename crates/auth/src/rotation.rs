//! Follows the file of a secret and the directory `FILE.accepted`, so that a running cluster can replace its secret.
//!
//! A process uses the secret of the file for all that it sends or signs, and also accepts those in the directory. A
//! change that cannot be read, or that would cut the process off from its cluster, is logged and not applied.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use mutirao_sorted::Order;

use super::{Key, Secret, SecretError};

/// Time between two looks at the files. A change counts once two looks agree, since a file may be half written.
const RELOAD_INTERVAL: Duration = Duration::from_millis(500);

/// A forged packet or token is tried with each secret.
const MAX_SECRETS: usize = 4;

impl Secret {
    /// Like [`Secret::read`], and also accepts up to three other secrets: one from each file in the directory
    /// `PATH.accepted`, if that exists. A thread applies changes within about a second, if they keep one of the
    /// secrets.
    pub fn watch(path: impl AsRef<Path>) -> Result<Secret, SecretError> {
        let path = path.as_ref();
        // A pipe can be read only once.
        if !path.is_file() {
            return Secret::read(path);
        }
        let keys = read_keys(path)?;
        let secret = Secret::of(&keys);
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

    fn rotate(&self, keys: &[Key]) -> Result<(), String> {
        if !keys.iter().any(|key| self.accepts(key.fingerprint)) {
            return Err("replacing all secrets at once needs a restart (see `node help secret`)".to_owned());
        }
        let before = std::mem::replace(&mut *self.keys(), keys.into());
        // Each step has its own words, because the log leaves out lines that differ only in numbers.
        match (keys[0].fingerprint.0, keys.len() - 1) {
            (used, 0) => log::info!("secret: accepts only {used:016x}"),
            (used, others) if before[0] == keys[0] => log::info!("secret: uses {used:016x}, and accepts {others} more"),
            (used, others) => log::info!("secret: switched to {used:016x}, and accepts {others} more"),
        }
        Ok(())
    }
}

/// The secret of the file, and then those in `PATH.accepted`.
pub fn read_keys(path: &Path) -> Result<Vec<Key>, SecretError> {
    let mut keys = vec![Secret::read(path)?.current()];
    let mut directory = path.to_owned();
    directory.as_mut_os_string().push(".accepted");
    let failed = |error| SecretError::File(directory.clone(), error);
    let mut files: Vec<PathBuf> = match fs::read_dir(&directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(keys),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()).map_err(failed)?,
    };
    // Hidden files belong to editors and to tools that copy.
    files.retain(|file| file.is_file() && file.file_name().is_some_and(|it| !it.as_encoded_bytes().starts_with(b".")));
    files.order();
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
