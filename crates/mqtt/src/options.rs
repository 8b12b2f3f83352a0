//! Validates the MQTT options and reads the files that they name. Errors never include the URL, in case it contains a
//! password.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::{Rights, TokenRequest, TokenRole};
use mutirao_cli_support::options::{OptionError, check, list, read_password};
use mutirao_transport::Certificates;
use mutirao_wire::Address;
use percent_encoding::percent_decode_str;

/// The environment variable for the password, used without `--mqtt-password-file`. There is no option for it, because
/// other users can see command lines.
const PASSWORD_VARIABLE: &str = "NODE_MQTT_PASSWORD";

const EXPECTED_URL: &str = "expected mqtt://[USER@]HOST[:PORT], or mqtts:// for TLS";

/// The MQTT options as given by the user, before validation.
pub struct RawMqttOptions {
    /// The broker's URL, from `--mqtt`.
    pub url: Option<String>,
    /// The file with the broker password, from `--mqtt-password-file`.
    pub password_file: Option<PathBuf>,
    /// The CA certificate for verifying the broker, from `--mqtt-ca`.
    pub ca: Option<PathBuf>,
    /// The client certificate, from `--mqtt-cert`.
    pub cert: Option<PathBuf>,
    /// The client's private key, from `--mqtt-key`.
    pub key: Option<PathBuf>,
    /// The prefix of this master's topics, from `--mqtt-topic`.
    pub topic: Option<String>,
    /// Home Assistant's discovery prefix, from `--mqtt-discovery`.
    pub discovery: Option<String>,
    /// The methods that publishers may run, from `--mqtt-method`.
    pub method: Option<Vec<String>>,
    /// Whether publishers may drain and resume workers, from `--mqtt-switches`.
    pub switches: Option<bool>,
    /// How long an offline worker's device is kept, from `--mqtt-forget`.
    pub forget: Option<Duration>,
}

/// The broker's address and credentials.
#[derive(Clone)]
pub(super) struct BrokerConfig {
    pub(super) address: Address,
    pub(super) tls: Option<Certificates>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// The validated MQTT options.
pub struct MqttOptions {
    pub(super) broker: BrokerConfig,
    /// The prefix of this master's topics. If `None`, it is derived from the master's name.
    pub(super) topic: Option<String>,
    /// The prefix of Home Assistant's discovery topics.
    pub(super) discovery: String,
    /// Which jobs publishers may submit. `None` forbids all jobs.
    pub(super) rights: Option<Rights>,
    /// Whether publishers may drain and resume workers.
    pub(super) switches: bool,
    pub(super) forget: Duration,
}

impl MqttOptions {
    /// Validates the options. Returns `None` if `--mqtt` was not given. `protected` is true if the master authenticates
    /// its clients.
    pub fn from_raw(raw: &RawMqttOptions, protected: bool) -> Result<Option<MqttOptions>, OptionError> {
        let Some(url) = &raw.url else {
            let others = [
                ("password-file", raw.password_file.is_some()),
                ("ca", raw.ca.is_some()),
                ("cert", raw.cert.is_some()),
                ("key", raw.key.is_some()),
                ("topic", raw.topic.is_some()),
                ("discovery", raw.discovery.is_some()),
                ("method", raw.method.is_some()),
                ("switches", raw.switches.is_some()),
                ("forget", raw.forget.is_some()),
            ];
            let first = others.into_iter().find(|(_, is_given)| *is_given);
            return first.map_or(Ok(None), |(name, _)| Err(OptionError(format!("--mqtt-{name} needs --mqtt"))));
        };
        let methods = list("--mqtt-method", raw.method.clone(), |word| Some(word.to_owned()), "")?;
        let claims = (methods != ["none"]).then(|| TokenRequest { methods, ..TokenRequest::new(TokenRole::Client) });
        let claims = claims.map(|it| it.claims(0)).transpose();
        let claims = claims.map_err(|error| OptionError(format!("--mqtt-method: {error}")))?;
        Ok(Some(MqttOptions {
            broker: parse_broker(url, raw)?,
            topic: raw.topic.as_deref().map(|text| parse_topic("--mqtt-topic", text)).transpose()?,
            discovery: parse_topic("--mqtt-discovery", raw.discovery.as_deref().unwrap_or("homeassistant"))?,
            rights: claims.map(|claims| Rights::Token(Arc::new(claims))),
            switches: raw.switches.unwrap_or(!protected),
            forget: raw.forget.unwrap_or(Duration::from_secs(24 * 3600)),
        }))
    }

    /// Whether publishers may run commands.
    pub fn allows_commands(&self) -> bool {
        let mut patterns = self.rights.iter().filter_map(Rights::claims).flat_map(|claims| &claims.methods);
        patterns.any(|pattern| pattern.starts_with("shell."))
    }
}

fn parse_broker(url: &str, raw: &RawMqttOptions) -> Result<BrokerConfig, OptionError> {
    let (is_tls, rest) = match url.split_once("://") {
        Some(("mqtt", rest)) => (false, rest),
        Some(("mqtts", rest)) => (true, rest),
        _ => return Err(OptionError(format!("--mqtt: {EXPECTED_URL}"))),
    };
    let (user, host) = rest.rsplit_once('@').map_or((None, rest), |(user, host)| (Some(user), host));
    check(!user.is_some_and(|user| user.contains(':')), || {
        format!("--mqtt contains a password, which others could see; use --mqtt-password-file or {PASSWORD_VARIABLE}")
    })?;
    let user = user.map(|user| percent_decode_str(user).decode_utf8_lossy().into_owned());
    let host = host.trim_end_matches('/');
    let port = if is_tls { 8883 } else { 1883 };
    let address = host.parse::<Address>().or_else(|_| format!("{host}:{port}").parse()).ok();
    let address = address.filter(|it| it.port != 0 && !it.is_wildcard());
    let address =
        address.ok_or_else(|| OptionError(format!("--mqtt: the host or the port is invalid; {EXPECTED_URL}")))?;
    let password = match &raw.password_file {
        Some(path) => Some(read_password("--mqtt-password-file", path)?),
        None => env::var(PASSWORD_VARIABLE).ok().filter(|text| !text.is_empty()),
    };
    check(password.is_none() || user.is_some(), || "--mqtt: a password needs a user, as in mqtt://USER@HOST".into())?;
    check(raw.cert.is_some() == raw.key.is_some(), || "--mqtt-cert and --mqtt-key must be given together".into())?;
    check(is_tls || (raw.ca.is_none() && raw.cert.is_none()), || {
        "--mqtt-ca and --mqtt-cert are only for TLS; expected --mqtt mqtts://HOST".into()
    })?;
    let tls = is_tls.then(|| Certificates::for_broker(raw.ca.clone(), raw.cert.clone().zip(raw.key.clone())));
    Ok(BrokerConfig { address, tls: tls.transpose().map_err(|error| OptionError(error.to_string()))?, user, password })
}

fn parse_topic(option: &str, text: &str) -> Result<String, OptionError> {
    let is_level = |level: &str| !level.is_empty() && level.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    check(text.len() <= 128 && text.split('/').all(is_level), || {
        format!("{option} {text}: expected at most 128 bytes of letters, digits, _, - and ., with / between the levels")
    })?;
    Ok(text.to_owned())
}
