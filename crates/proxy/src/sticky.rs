//! Sticky sessions through the `SERVERID` cookie. Its value is an HMAC of the route and backend, so it reveals neither,
//! cannot be forged, and is valid at every proxy with the same key. The cookie is scoped to the route's path, so
//! browsers keep one per route.

use std::fmt::Display;
use std::fs;
use std::io::{self, Write};
use std::path::Path;

use mutirao_auth::{Secret, nonce};
use mutirao_http_framing::Head;
use mutirao_store::{Keyring, SealKey};
use subtle::ConstantTimeEq;

use super::{Backend, ProxyRoute};

const KEY_FILE: &str = "proxy-cookie.key";

/// The number of base64 characters to which the signature is truncated, about 128 bits.
const SIGNATURE_CHARS: usize = 22;

/// Loads the cookie key from the data directory, creating it on first use. Fails if it cannot be read or written.
///
/// With an `encryption_key`, the cookie key is stored in a keyring, which follows changes of the encryption key until
/// it is dropped.
pub fn stored_key(directory: &Path, encryption_key: Option<&SealKey>) -> io::Result<(Secret, Option<Keyring>)> {
    let path = directory.join(KEY_FILE);
    let failed = |error: &dyn Display| {
        io::Error::other(format!("cannot use {} as the key of sticky cookies: {error}", path.display()))
    };
    if !path.exists() {
        mutirao_os::create_dir(directory).map_err(|error| failed(&error))?;
        let temp_path = path.with_extension(uuid::Uuid::new_v4().to_string());
        match encryption_key
            .map(|encryption_key| Keyring::new(directory, KEY_FILE, encryption_key, nonce() + &nonce()).encode())
        {
            Some(encrypted) => {
                let written = fs::File::create(&temp_path)
                    .and_then(|mut file| file.write_all(&encrypted).and(mutirao_os::sync_file(&file)));
                written.map_err(|error| failed(&error))?;
            }
            None => drop(Secret::create(&temp_path).map_err(|error| failed(&error))?),
        }
        // Unlike a rename, a hard link never overwrites the key of a proxy that starts concurrently. Not every file
        // system supports hard links.
        let exists = fs::hard_link(&temp_path, &path).is_ok() || path.exists();
        let done = if exists { fs::remove_file(&temp_path) } else { fs::rename(&temp_path, &path) };
        done.map_err(|error| failed(&error))?;
    }
    // Read the plain text before looking for a keyring, because another proxy may encrypt the file at any moment.
    let plain = fs::read_to_string(&path);
    let found = Keyring::open(directory, KEY_FILE, encryption_key).map_err(|error| failed(&error))?;
    let key = found.as_ref().map_or_else(|| Secret::read(&path), |keyring| Secret::new(keyring.content()));
    let key = key.map_err(|error| failed(&error))?;
    let Some(encryption_key) = encryption_key else { return Ok((key, None)) };
    let convert = || {
        let keyring = Keyring::new(directory, KEY_FILE, encryption_key, plain?);
        keyring.store().map(|()| keyring)
    };
    let mut keyring = found.map_or_else(convert, Ok).map_err(|error| failed(&error))?;
    keyring.watch_key(encryption_key).map_err(|error| failed(&error))?;
    Ok((key, Some(keyring)))
}

pub(super) fn cookie_value(key: &Secret, route: &str, url: &str) -> String {
    // The signed text contains spaces, which access tokens never do, so a cookie's signature cannot be used to forge a
    // token.
    let signed = key.current().append_signature(&format!("sticky {url} {route}"));
    signed.expose()[signed.expose().len() - SIGNATURE_CHARS..].to_owned()
}

impl ProxyRoute {
    /// The id of the backend that the request's sticky cookie refers to, if the cookie is valid.
    pub(crate) fn pinned_backend(&self, head: &Head<'_>) -> Option<u64> {
        if !self.sticky_sessions {
            return None;
        }
        let fields = head.fields.iter().filter(|field| field.name.eq_ignore_ascii_case("cookie"));
        let cookies = fields.flat_map(|field| field.value.split(|byte| *byte == b';'));
        let mut values = cookies.filter_map(|cookie| cookie.trim_ascii().strip_prefix(b"SERVERID="));
        let member = values.find_map(|value| self.members.iter().find(|it| it.cookie.as_bytes().ct_eq(value).into()));
        member.map(|it| it.backend.id)
    }

    /// The `Set-Cookie` value, or `None` without sticky sessions. `secure` is true if the client uses TLS.
    pub(crate) fn cookie(&self, backend: &Backend, secure: bool) -> Option<String> {
        if !self.sticky_sessions {
            return None;
        }
        let member = self.members.iter().find(|it| it.backend.id == backend.id)?;
        let secure = if secure { "; Secure" } else { "" };
        Some(format!("SERVERID={}; Path={}; HttpOnly{secure}", member.cookie, self.path))
    }
}
