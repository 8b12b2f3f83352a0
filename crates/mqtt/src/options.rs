//! Checks the options for MQTT and reads their files. No error quotes the URL, which may hold a password by mistake.

use std::env;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mutirao_auth::{Rights, TokenRequest, TokenRole};
use mutirao_cli_support::options::{OptionError, check, list, read_password};
use mutirao_transport::Certificates;
use mutirao_wire::{Address, literal};
use percent_encoding::percent_decode_str;

/// The password, if there is no `--mqtt-password-file`. It is no option, because other users can see command lines.
const PASSWORD: &str = "NODE_MQTT_PASSWORD";

const URL: &str = "expected mqtt://[USER@]HOST[:PORT], or mqtts:// for TLS";

/// The options as they were given, not yet checked.
pub struct Given {
    /// `--mqtt`.
    pub url: Option<String>,
    /// `--mqtt-password-file`.
    pub password_file: Option<PathBuf>,
    /// `--mqtt-ca`.
    pub ca: Option<PathBuf>,
    /// `--mqtt-cert`.
    pub cert: Option<PathBuf>,
    /// `--mqtt-key`.
    pub key: Option<PathBuf>,
    /// `--mqtt-topic`.
    pub topic: Option<String>,
    /// `--mqtt-discovery`.
    pub discovery: Option<String>,
    /// `--mqtt-method`.
    pub method: Option<Vec<String>>,
    /// `--mqtt-switches`.
    pub switches: Option<bool>,
    /// `--mqtt-forget`.
    pub forget: Option<Duration>,
}

/// How to reach the broker.
#[derive(Clone)]
pub(super) struct Broker {
    pub(super) address: Address,
    pub(super) tls: Option<Certificates>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// All options for MQTT.
pub struct MqttOptions {
    pub(super) broker: Broker,
    /// The beginning of this master's topics. `None`: it follows from the name.
    pub(super) topic: Option<String>,
    /// The beginning of Home Assistant's topics.
    pub(super) discovery: String,
    /// Which jobs publishers may submit. `None`: no jobs.
    pub(super) rights: Option<Rights>,
    /// Whether publishers may drain and resume workers.
    pub(super) switches: bool,
    pub(super) forget: Duration,
}

impl MqttOptions {
    /// `None` without `--mqtt`. `protected`: whether the master authenticates its clients.
    pub fn of(given: &Given, protected: bool) -> Result<Option<MqttOptions>, OptionError> {
        let Some(url) = &given.url else {
            let others = [
                ("password-file", given.password_file.is_some()),
                ("ca", given.ca.is_some()),
                ("cert", given.cert.is_some()),
                ("key", given.key.is_some()),
                ("topic", given.topic.is_some()),
                ("discovery", given.discovery.is_some()),
                ("method", given.method.is_some()),
                ("switches", given.switches.is_some()),
                ("forget", given.forget.is_some()),
            ];
            let first = others.into_iter().find(|(_, is_given)| *is_given);
            return first.map_or(Ok(None), |(name, _)| Err(OptionError(format!("--mqtt-{name} needs --mqtt"))));
        };
        let methods = list("--mqtt-method", given.method.clone(), |word| Some(word.to_owned()), "")?;
        let claims =
            (methods != ["none"]).then(|| literal!(TokenRequest { methods, ..TokenRequest::new(TokenRole::Client) }));
        let claims = claims.map(|it| it.claims(0)).transpose();
        let claims = claims.map_err(|error| OptionError(format!("--mqtt-method: {error}")))?;
        Ok(Some(MqttOptions {
            broker: broker(url, given)?,
            topic: given.topic.as_deref().map(|text| topic("--mqtt-topic", text)).transpose()?,
            discovery: topic("--mqtt-discovery", given.discovery.as_deref().unwrap_or("homeassistant"))?,
            rights: claims.map(|claims| Rights::Token(Arc::new(claims))),
            switches: given.switches.unwrap_or(!protected),
            forget: given.forget.unwrap_or(Duration::from_secs(24 * 3600)),
        }))
    }
}

fn broker(url: &str, given: &Given) -> Result<Broker, OptionError> {
    let (is_tls, rest) = match url.split_once("://") {
        Some(("mqtt", rest)) => (false, rest),
        Some(("mqtts", rest)) => (true, rest),
        _ => return Err(OptionError(format!("--mqtt: {URL}"))),
    };
    let (user, host) = rest.rsplit_once('@').map_or((None, rest), |(user, host)| (Some(user), host));
    check(!user.is_some_and(|user| user.contains(':')), || {
        format!("--mqtt contains a password, which others could see; use --mqtt-password-file or {PASSWORD}")
    })?;
    let user = user.map(|user| percent_decode_str(user).decode_utf8_lossy().into_owned());
    let host = host.trim_end_matches('/');
    let port = if is_tls { 8883 } else { 1883 };
    let address = host.parse::<Address>().or_else(|_| format!("{host}:{port}").parse()).ok();
    let address = address.filter(|it| it.port != 0 && !it.is_wildcard());
    let address = address.ok_or_else(|| OptionError(format!("--mqtt: the host or the port is invalid; {URL}")))?;
    let password = match &given.password_file {
        Some(path) => Some(read_password("--mqtt-password-file", path)?),
        None => env::var(PASSWORD).ok().filter(|text| !text.is_empty()),
    };
    check(password.is_none() || user.is_some(), || "--mqtt: a password needs a user, as in mqtt://USER@HOST".into())?;
    check(given.cert.is_some() == given.key.is_some(), || {
        "--mqtt-cert and --mqtt-key belong together; expected both".into()
    })?;
    check(is_tls || (given.ca.is_none() && given.cert.is_none()), || {
        "--mqtt-ca and --mqtt-cert are only for TLS; expected --mqtt mqtts://HOST".into()
    })?;
    let tls = is_tls.then(|| Certificates::for_broker(given.ca.clone(), given.cert.clone().zip(given.key.clone())));
    Ok(Broker { address, tls: tls.transpose().map_err(|error| OptionError(error.to_string()))?, user, password })
}

fn topic(option: &str, text: &str) -> Result<String, OptionError> {
    let is_level = |level: &str| !level.is_empty() && level.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c));
    check(text.len() <= 128 && text.split('/').all(is_level), || {
        format!("{option} {text}: expected at most 128 bytes of letters, digits, _, - and ., with / between the levels")
    })?;
    Ok(text.to_owned())
}
