//! The keys with which programs prove their account where the system does not name the owners of sockets.
//!
//! A listening node keeps a random key in `account-keys/IP-PORT.key` of the account's state directory, and holds a lock
//! on `IP-PORT.lock`. No two programs can listen at one address, so the lock proves to a reader of that directory that
//! the listener is its own account's. Only then does it send `ACCOUNT KEY` as its first line, before TLS, HTTP or JSON.
//! Each start has a new key, so one that is left behind is neither sent nor accepted.
//!
//! The lock has a file of its own because on Windows nobody else can read a locked file.

use std::fmt;
use std::fs::{self, File, TryLockError};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use mutirao_os::{CommitMode, create_dir, replace_private, state_directory};

use super::{fingerprint, nonce};

const LINE_PREFIX: &str = "ACCOUNT ";

const LOCK_TRIES: u32 = 100;
const LOCK_PAUSE: Duration = Duration::from_millis(10);

/// The key of a listening node. Drop it before the listening socket. `Debug` does not show it.
pub struct AccountKey {
    /// The hash of the key. Comparing hashes reveals nothing about the key through timing.
    fingerprint: String,
    path: PathBuf,
    _lock: File,
}

impl AccountKey {
    /// Stores a new key for a socket that listens at `address`.
    pub fn create(address: SocketAddr) -> io::Result<AccountKey> {
        AccountKey::create_in(&directory()?, address)
    }

    /// The line that presents the key of this account's node at `address`. `None` if no such node is listening.
    pub fn line_for(address: SocketAddr) -> Option<String> {
        line_in(&directory().ok()?, address)
    }

    fn create_in(dir: &Path, address: SocketAddr) -> io::Result<AccountKey> {
        create_dir(dir)?;
        let lock = File::create(dir.join(file_name(address, "lock")))?;
        // Readers hold the lock for a moment. So does, for good, a node on another machine with the same directory.
        let mut tries = 1;
        while let Err(error) = lock.try_lock() {
            if tries == LOCK_TRIES {
                return Err(error.into());
            }
            tries += 1;
            std::thread::sleep(LOCK_PAUSE);
        }
        let key = nonce() + &nonce();
        let name = file_name(address, "key");
        replace_private(dir, &name, format!("{key}\n").as_bytes(), CommitMode::UNSYNCED)?;
        Ok(AccountKey { fingerprint: fingerprint(key.as_bytes()), path: dir.join(name), _lock: lock })
    }

    /// The file that holds the key.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether `text` is this key.
    pub fn matches(&self, text: &[u8]) -> bool {
        fingerprint(text.trim_ascii()) == self.fingerprint
    }

    /// If the first bytes of a connection begin with a line that presents this key, returns the bytes after it.
    pub fn strip_line<'a>(&self, input: &'a [u8]) -> Option<&'a [u8]> {
        let rest = input.strip_prefix(LINE_PREFIX.as_bytes())?;
        let end = rest.iter().position(|byte| *byte == b'\n')?;
        self.matches(&rest[..end]).then(|| &rest[end + 1..])
    }
}

impl Drop for AccountKey {
    fn drop(&mut self) {
        // Files that stay behind do no harm, because they are not locked.
        let _: io::Result<()> = fs::remove_file(&self.path);
        let _: io::Result<()> = fs::remove_file(self.path.with_extension("lock"));
    }
}

impl fmt::Debug for AccountKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AccountKey")
    }
}

fn line_in(dir: &Path, address: SocketAddr) -> Option<String> {
    let key_at = |ip: IpAddr| {
        let address = SocketAddr::new(ip, address.port());
        let lock = File::open(dir.join(file_name(address, "lock"))).ok()?;
        let Err(TryLockError::WouldBlock) = lock.try_lock_shared() else { return None };
        fs::read_to_string(dir.join(file_name(address, "key"))).ok()
    };
    // A node that listens on `::` serves IPv4 too, but one on `0.0.0.0` does not serve IPv6.
    let any_ipv4 = address.is_ipv4().then_some(IpAddr::from(Ipv4Addr::UNSPECIFIED));
    let key =
        [Some(address.ip()), any_ipv4, Some(Ipv6Addr::UNSPECIFIED.into())].into_iter().flatten().find_map(key_at)?;
    Some(format!("{LINE_PREFIX}{}\n", key.trim()))
}

fn directory() -> io::Result<PathBuf> {
    Ok(state_directory().map_err(io::Error::other)?.join("account-keys"))
}

fn file_name(address: SocketAddr, extension: &str) -> String {
    format!("{}-{}.{extension}", address.ip().to_canonical().to_string().replace(':', "_"), address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_presented_only_while_its_node_listens() {
        let dir = tempfile::tempdir().unwrap();
        let address: SocketAddr = "127.0.0.1:9101".parse().unwrap();
        let key = AccountKey::create_in(dir.path(), address).unwrap();
        let line = line_in(dir.path(), address).unwrap();
        assert_eq!(key.strip_line(format!("{line}GET /").as_bytes()), Some(&b"GET /"[..]));
        for other in ["127.0.0.1:9102", "127.0.0.2:9101", "[::1]:9101"] {
            assert_eq!(line_in(dir.path(), other.parse().unwrap()), None, "{other}");
        }
        for wrong in ["", "ACCOUNT \n", "ACCOUNT 00\n", line.trim(), &format!(" {line}")] {
            assert_eq!(key.strip_line(wrong.as_bytes()), None, "{wrong}");
        }

        // A node that is killed leaves its files, but not its lock.
        let path = key.path().to_owned();
        let text = fs::read(&path).unwrap();
        drop(key);
        fs::write(&path, text).unwrap();
        fs::write(path.with_extension("lock"), "").unwrap();
        assert_eq!(line_in(dir.path(), address), None);
        assert_eq!(AccountKey::create_in(dir.path(), address).unwrap().strip_line(line.as_bytes()), None);
    }
}
