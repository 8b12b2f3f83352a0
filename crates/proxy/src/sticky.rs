//! The cookie `SERVERID`. Its value is an HMAC of the route and the backend: it reveals neither, cannot be made up, and
//! is valid at every proxy with the same key. Its path is that of the route, so browsers keep one cookie for each
//! route.

use std::fmt::Display;
use std::fs;
use std::io::Write;
use std::path::Path;

use mutirao_auth::{Secret, nonce};
use mutirao_http_framing::Head;
use mutirao_store::{Keyring, SealKey};
use subtle::ConstantTimeEq;

use super::{Backend, Route};

const KEY_FILE: &str = "proxy-cookie.key";

/// Characters of base64 that are kept of a signature, about 128 bits.
const LENGTH: usize = 22;

/// The key in the data directory, which is created at first use. Fails if it cannot be read or written.
///
/// With `seal` it is stored in a keyring, which follows the changes of that key until it is dropped.
pub fn stored_key(directory: &Path, seal: Option<&SealKey>) -> Result<(Secret, Option<Keyring>), String> {
    let path = directory.join(KEY_FILE);
    let failed = |error: &dyn Display| format!("cannot use {} as the key of sticky cookies: {error}", path.display());
    if !path.exists() {
        mutirao_os::create_dir(directory).map_err(|error| failed(&error))?;
        let draft = path.with_extension(uuid::Uuid::new_v4().to_string());
        match seal.map(|seal| Keyring::new(directory, KEY_FILE, seal, nonce() + &nonce()).encode()) {
            Some(sealed) => {
                let written =
                    fs::File::create(&draft).and_then(|mut file| file.write_all(&sealed).and(file.sync_all()));
                written.map_err(|error| failed(&error))?;
            }
            None => drop(Secret::create(&draft).map_err(|error| failed(&error))?),
        }
        // A link never replaces the key of a proxy that starts at the same moment. Not every file system has links.
        let is_there = fs::hard_link(&draft, &path).is_ok() || path.exists();
        let done = if is_there { fs::remove_file(&draft) } else { fs::rename(&draft, &path) };
        done.map_err(|error| failed(&error))?;
    }
    // Read first, because another proxy may seal the file at any moment.
    let plain = fs::read_to_string(&path);
    let found = Keyring::open(directory, KEY_FILE, seal).map_err(|error| failed(&error))?;
    let key = found.as_ref().map_or_else(|| Secret::read(&path), |keyring| Secret::new(keyring.content()));
    let key = key.map_err(|error| failed(&error))?;
    let Some(seal) = seal else { return Ok((key, None)) };
    let convert = || {
        let keyring = Keyring::new(directory, KEY_FILE, seal, plain?);
        keyring.store().map(|()| keyring)
    };
    let mut keyring = found.map_or_else(convert, Ok).map_err(|error| failed(&error))?;
    keyring.follow(seal).map_err(|error| failed(&error))?;
    Ok((key, Some(keyring)))
}

pub(super) fn value(key: &Secret, route: &str, url: &str) -> String {
    // No token has spaces, so this signature is of no use elsewhere.
    let signed = key.current().complete(&format!("sticky {url} {route}"));
    signed.expose()[signed.expose().len() - LENGTH..].to_owned()
}

impl Route {
    /// The id of the backend that a valid cookie of the request names.
    pub(crate) fn pinned(&self, head: &Head<'_>) -> Option<u64> {
        if !self.sticky_sessions {
            return None;
        }
        let fields = head.fields.iter().filter(|field| field.name.eq_ignore_ascii_case("cookie"));
        let cookies = fields.flat_map(|field| field.value.split(|byte| *byte == b';'));
        let mut values = cookies.filter_map(|cookie| cookie.trim_ascii().strip_prefix(b"SERVERID="));
        let member = values.find_map(|value| self.members.iter().find(|it| it.cookie.as_bytes().ct_eq(value).into()));
        member.map(|it| it.backend.id)
    }

    /// The value of `Set-Cookie`, or `None` without sticky sessions. `secure`: the client uses TLS.
    pub(crate) fn cookie(&self, backend: &Backend, secure: bool) -> Option<String> {
        if !self.sticky_sessions {
            return None;
        }
        let member = self.members.iter().find(|it| it.backend.id == backend.id)?;
        let secure = if secure { "; Secure" } else { "" };
        Some(format!("SERVERID={}; Path={}; HttpOnly{secure}", member.cookie, self.path))
    }
}
