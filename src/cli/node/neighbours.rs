//! Parses and validates the values of `--neighbour`, and reads the files that they refer to.

use std::env;
use std::path::{Path, PathBuf};

use mutirao_auth::{AnyClaims, TokenRequest, TokenRole};
use mutirao_cli_support::option_types::PeerArg;
use mutirao_cli_support::options::{OptionError, check};
use mutirao_loans::slots::{NeighbourConfig, NeighbourGrant};
use mutirao_os::PROGRAM;
use mutirao_runtime::NeighbourLogin;
use mutirao_transport::{CertificateFiles, Certificates};
use mutirao_wire::{Address, MAX_NAME_BYTES, Token, quote};

use crate::cli::credentials::{follow_token, read_any_token};
use crate::cli::path::expand_tilde;

const EXPECTED_SETTINGS: &str =
    "token-file=FILE, slots=COUNT, method=PATTERN, confined=yes, ca=FILE, cert=FILE or key=FILE";

/// Errors only quote this many bytes of an unknown setting, in case it is a token.
const SHOWN_BYTES: usize = 20;

/// The `key=value` settings that follow the address in a `--neighbour` value.
#[derive(Debug, Default, PartialEq)]
struct NeighbourSpec {
    token_file: Option<PathBuf>,
    slots: Option<u32>,
    methods: Vec<String>,
    sandboxed: Option<bool>,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

/// Parses all `--neighbour` values. `peers` and `own` are this master's peers and certificates.
pub(super) fn read(
    values: &[String],
    peers: &[PeerArg],
    own: Option<&Certificates>,
) -> Result<(Vec<NeighbourConfig>, Vec<NeighbourLogin>), OptionError> {
    let mut neighbours: Vec<NeighbourConfig> = Vec::new();
    let mut logins = Vec::new();
    // Skip empty values, which come from an empty `NODE_NEIGHBOUR`.
    for value in values.iter().filter(|value| !value.is_empty()) {
        let (address, rest) = value.split_once(',').unwrap_or((value, ""));
        check(AnyClaims::inspect(&Token::new(address)).is_err(), || {
            "--neighbour: expected HOST:PORT,token-file=FILE, not the token itself".to_owned()
        })?;
        let PeerArg { address, .. } = address.parse().map_err(|error| OptionError(format!("--neighbour: {error}")))?;
        let invalid = |what: String| OptionError(format!("--neighbour {address}: {what}"));
        if neighbours.iter().any(|known| known.address == address) {
            return Err(invalid("given twice; expected once".to_owned()));
        }
        if peers.iter().any(|peer| peer.address == address) {
            return Err(invalid(
                "this address is also a peer; use either --peer (same cluster) or --neighbour (another cluster)"
                    .to_owned(),
            ));
        }
        let parts = NeighbourSpec::parse(rest).map_err(invalid)?;
        logins.push(parts.login(&address, own).map_err(|error| invalid(error.0))?);
        let grant = NeighbourGrant {
            name: name_of(&address),
            slots: parts.slots,
            methods: parts.methods,
            sandboxed: parts.sandboxed == Some(true),
            circle: None,
        };
        neighbours.push(NeighbourConfig { address, grant });
    }
    Ok((neighbours, logins))
}

/// Derives a neighbour's name from its address, cutting out the middle if it is too long.
fn name_of(address: &Address) -> String {
    let text = address.to_string();
    match text.len().checked_sub(MAX_NAME_BYTES) {
        // Slicing by bytes is safe, because host names are ASCII.
        Some(extra) => [&text[..MAX_NAME_BYTES / 2], &text[MAX_NAME_BYTES / 2 + extra..]].concat(),
        None => text,
    }
}

impl NeighbourSpec {
    fn parse(text: &str) -> Result<NeighbourSpec, String> {
        let mut parts = NeighbourSpec::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let unknown =
                || format!("`{}` is unknown or has no value; expected {EXPECTED_SETTINGS}", quote(part, SHOWN_BYTES));
            let (key, value) = part.split_once('=').filter(|(_, value)| !value.is_empty()).ok_or_else(unknown)?;
            let path = || expand_tilde(value.into(), env::home_dir());
            let is_repeated = match key {
                "token-file" => parts.token_file.replace(path()?).is_some(),
                "ca" => parts.ca.replace(path()?).is_some(),
                "cert" => parts.cert.replace(path()?).is_some(),
                "key" => parts.key.replace(path()?).is_some(),
                "slots" => {
                    let slots = value.parse().map_err(|_| format!("{part}: expected a whole number, 0 or more"))?;
                    parts.slots.replace(slots).is_some()
                }
                "confined" if matches!(value, "yes" | "no") => parts.sandboxed.replace(value == "yes").is_some(),
                "method" => {
                    parts.methods.push(value.to_owned());
                    false
                }
                _ => return Err(unknown()),
            };
            if is_repeated {
                return Err(format!("{key}= is given twice; expected once"));
            }
        }
        // Validate the method patterns by the same rules as those in a token.
        let request = TokenRequest { methods: parts.methods.clone(), ..TokenRequest::new(TokenRole::Client) };
        request.claims(0).map_err(|error| error.to_string())?;
        Ok(parts)
    }

    fn login(&self, address: &Address, own: Option<&Certificates>) -> Result<NeighbourLogin, OptionError> {
        let missing = "token-file=FILE is missing; the other cluster creates the token with `mutirao admin token --role neighbour`";
        let file = self.token_file.clone().ok_or_else(|| OptionError(PROGRAM.substitute(missing)))?;
        let token = follow_token(read_token(&file)?, Some(file))?;
        Ok(NeighbourLogin { address: address.clone(), token, certificates: self.certificates(own)? })
    }

    fn certificates(&self, own: Option<&Certificates>) -> Result<Option<Certificates>, OptionError> {
        check(self.cert.is_some() == self.key.is_some(), || "cert= and key= must be used together".into())?;
        let identity = self.cert.clone().zip(self.key.clone());
        let Some(authority) = self.ca.clone().filter(|path| path != Path::new("none")) else {
            check(identity.is_none(), || "cert= needs ca=FILE, to check the certificate of the neighbour".into())?;
            return Ok(own.filter(|own| self.ca.is_none() && own.has_authority()).cloned());
        };
        let loaded = CertificateFiles { identity, authority: Some(authority), clients_optional: false }.load();
        loaded.map(Some).map_err(|error| OptionError(error.with_option_syntax("", "=").to_string()))
    }
}

/// Reads a neighbour token. Other roles are rejected, because they would give this master unintended rights.
fn read_token(file: &Path) -> Result<Token, OptionError> {
    let (token, claims) = read_any_token("token-file", file)?;
    check(matches!(claims, AnyClaims::Neighbour(_)), || {
        format!(
            "token-file {}: this token has another role; expected one from `{PROGRAM} admin token --role neighbour`",
            file.display()
        )
    })?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use mutirao_auth::Secret;

    use super::*;

    #[test]
    fn limits_are_read_and_each_mistake_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let secret = Secret::new([b'a'; 32]).unwrap();
        let request = TokenRequest::new(TokenRole::Client);
        let token = secret.issue_to_neighbour(&request, None, false).unwrap();
        std::fs::write(dir.path().join("good"), token.expose()).unwrap();
        std::fs::write(dir.path().join("client"), secret.issue(&request).unwrap().expose()).unwrap();
        let read = |line: &str| {
            let filled =
                |value: &str| value.replace("DIR", dir.path().to_str().unwrap()).replace("JWT", token.expose());
            let values: Vec<String> = line.split(' ').map(filled).collect();
            read(&values, &["peer:1".parse().unwrap()], None).map(|(neighbours, _)| neighbours).map_err(|error| error.0)
        };
        let grant = NeighbourGrant {
            name: "a:1".into(),
            slots: Some(2),
            methods: vec!["a.*".into(), "b.c".into()],
            sandboxed: false,
            circle: None,
        };
        assert_eq!(read("a:1,method=a.*,slots=2,token-file=DIR/good,method=b.c").unwrap()[0].grant, grant);
        assert!(read("a:1,token-file=DIR/good,confined=yes").unwrap()[0].grant.sandboxed);
        for (line, what) in [
            ("a:1,token-file=DIR/good,confined=1", "confined=yes"),
            ("a,token-file=DIR/good", "has no port"),
            ("a:1", "token-file=FILE is missing"),
            ("a:1,token-file=DIR/absent", "cannot read the file"),
            ("a:1,token-file=DIR/client", "another role"),
            ("a:1,token-file=JWT", "not the token itself"),
            ("JWT", "not the token itself"),
            ("a:1,token=JWT", "is unknown"),
            ("a:1,token-file=DIR/good,slots=-1", "whole number"),
            ("a:1,token-file=DIR/good,slots=1,slots=2", "twice"),
            ("a:1,token-file=DIR/good,method=a.b.c", "pattern"),
            ("a:1,token-file=DIR/good,ca=DIR/good", "a:1: ca="),
            ("a:1,token-file=DIR/good,cert=c", "used together"),
            ("a:1,token-file=DIR/good,cert=c,key=k", "needs ca="),
            ("a:1,token-file=DIR/good a:1,token-file=DIR/good", "twice"),
            ("peer:1,token-file=DIR/good", "also a peer"),
        ] {
            let error = read(line).unwrap_err();
            assert!(error.contains(what) && !error.contains(token.expose()), "{line}: {error}");
        }
    }

    #[test]
    fn a_long_host_name_keeps_its_beginning_and_its_port() {
        let name = name_of(&format!("lab.{0}.{0}:9101", "x".repeat(60)).parse().unwrap());
        assert!(name.len() == MAX_NAME_BYTES && name.starts_with("lab.") && name.ends_with(":9101"), "{name}");
    }
}
