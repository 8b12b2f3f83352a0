//! The options shared by masters and workers: the tag, authentication, TLS, HTTP, Redis and the course team.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, ValueEnum};
use ipnet::IpNet;
use mutirao_auth::TokenRole;
use mutirao_cli_support::option_types::NameArg;
use mutirao_cli_support::options::{OptionError, check, list, read_password};
use mutirao_os::PROGRAM;
use mutirao_runtime::Security;
use mutirao_service::Redis;
use mutirao_wire::{Address, Host};
use serde::{Deserialize, Deserializer};

use super::option_source;
use crate::cli::class::course::team::TeamArgs;
use crate::cli::credentials::{
    TOKEN_AND_SECRET_ERROR, certificates, follow_token, read_seal_key, read_secret, read_token,
};
use crate::cli::path;

#[derive(Args, Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, rename_all = "kebab-case")]
pub(crate) struct SharedArgs {
    /// Free-form label, such as a room or a purpose; up to 64 bytes, shown by `member ls` and the dashboard
    #[arg(long, value_name = "TEXT", help_heading = "Identity and state")]
    pub(crate) tag: Option<NameArg>,

    /// Cluster secret (see `admin secret`). Other nodes must know it, and clients need a token
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    secret_file: Option<PathBuf>,

    /// Key for encryption at rest (see `admin secret`); existing data is converted. Reloaded when it changes
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    seal_key_file: Option<PathBuf>,

    /// Decrypt the data encrypted with --seal-key-file
    #[arg(long, value_name = "BOOL", help_heading = "Security")]
    unseal: Option<bool>,

    /// Only workers have this option.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) token_file: Option<PathBuf>,

    /// Address or network that needs neither a token nor TLS, but cannot run commands; can be repeated
    #[arg(long, value_name = "IP|CIDR", help_heading = "Security")]
    #[serde(deserialize_with = "one_or_more")]
    allow_open: Option<Vec<String>>,

    /// Certificate chain (PEM) with which the port also serves TLS; reloaded when it changes
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    tls_cert: Option<PathBuf>,

    /// Private key (PEM) of --tls-cert
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    tls_key: Option<PathBuf>,

    /// Certificate authorities (PEM) of the cluster. The node then uses TLS for outgoing connections and requires it
    /// for incoming ones
    #[arg(long, value_name = "FILE", help_heading = "Security", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    tls_ca: Option<PathBuf>,

    /// Whether clients need a certificate from --tls-ca [default: required]
    #[arg(long, value_name = "WORD", help_heading = "Security")]
    tls_client_auth: Option<ClientAuth>,

    /// Additional host name at which HTTP clients may reach this node; can be repeated
    #[arg(long, value_name = "NAME", help_heading = "Security")]
    #[serde(deserialize_with = "one_or_more")]
    http_host: Option<Vec<String>>,

    /// Origin, as SCHEME://HOST or with :PORT, whose web pages may use the HTTP API (CORS); can be repeated
    #[arg(long, value_name = "ORIGIN", help_heading = "Security")]
    #[serde(deserialize_with = "one_or_more")]
    http_origin: Option<Vec<String>>,

    /// Redis server in which nodes share cached results, as redis://HOST:PORT/DATABASE, or rediss:// for TLS. It may be
    /// any server of a Redis Cluster
    #[arg(long, value_name = "URL", help_heading = "Cache", hide_env_values = true)]
    redis_url: Option<RedactedUrl>,

    /// File with the password for --redis-url
    #[arg(long, value_name = "FILE", help_heading = "Cache", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    redis_password_file: Option<PathBuf>,

    /// Certificate authorities (PEM) for rediss:// [default: those of the system]
    #[arg(long, value_name = "FILE", help_heading = "Cache", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    redis_ca: Option<PathBuf>,

    /// Certificate chain (PEM) to present to Redis
    #[arg(long, value_name = "FILE", help_heading = "Cache", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    redis_cert: Option<PathBuf>,

    /// Private key (PEM) of --redis-cert
    #[arg(long, value_name = "FILE", help_heading = "Cache", value_parser = path::parser())]
    #[serde(deserialize_with = "path::toml")]
    redis_key: Option<PathBuf>,

    #[command(flatten)]
    #[serde(skip)]
    pub(crate) team: TeamArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ClientAuth {
    Required,
    Optional,
}

/// A URL that may contain a password, so its `Debug` output hides it.
#[derive(Clone, PartialEq, Deserialize)]
struct RedactedUrl(String);

impl From<String> for RedactedUrl {
    fn from(text: String) -> RedactedUrl {
        RedactedUrl(text)
    }
}

impl fmt::Debug for RedactedUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Url")
    }
}

impl SharedArgs {
    /// The files that no sandboxed command may read.
    pub(super) fn credentials(&self) -> impl Iterator<Item = &PathBuf> {
        let cluster_files = [&self.secret_file, &self.seal_key_file, &self.token_file, &self.tls_key];
        cluster_files.into_iter().chain([&self.redis_password_file, &self.redis_key]).flatten()
    }

    /// Fills in unset options from a lower-priority source.
    pub(crate) fn or(self, other: SharedArgs) -> SharedArgs {
        macro_rules! each {
            ($($field:ident),*) => { SharedArgs { $($field: self.$field.or(other.$field)),* } };
        }
        each! {
            secret_file, token_file, allow_open, tls_cert, tls_key, tls_ca, tls_client_auth, http_host, http_origin,
            redis_url, redis_password_file, redis_ca, redis_cert, redis_key, seal_key_file, unseal, team, tag
        }
    }

    /// Validates the security options, and reads the files that they name.
    pub(crate) fn security(self) -> Result<Security, OptionError> {
        check(self.secret_file.is_none() || self.token_file.is_none(), || TOKEN_AND_SECRET_ERROR.to_owned())?;
        check(self.tls_client_auth.is_none() || self.tls_ca.is_some() && self.tls_cert.is_some(), || {
            "--tls-client-auth has no effect without --tls-ca and --tls-cert".to_owned()
        })?;
        let allow_open =
            list("--allow-open", self.allow_open, network, "an IP address, or a network such as 10.1.0.0/16")?;
        let is_closed = self.secret_file.is_some() || self.token_file.is_some() || self.tls_ca.is_some();
        check(allow_open.is_empty() || is_closed, || {
            "--allow-open has no effect without --secret-file or --tls-ca: the node is open to everybody".to_owned()
        })?;
        let (token, claims) =
            self.token_file.as_ref().map(|path| read_token("--token-file", path)).transpose()?.unzip();
        check(claims.is_none_or(|claims| claims.role == TokenRole::Worker), || {
            format!(
                "--token-file: this token is not for a worker; create one with `{PROGRAM} admin token --role worker`"
            )
        })?;
        let host = |text: &str| text.parse::<Host>().ok().map(|_| text.to_ascii_lowercase());
        let clients_optional = self.tls_client_auth == Some(ClientAuth::Optional);
        Ok(Security {
            secret: self.secret_file.as_deref().map(read_secret).transpose()?,
            token_file: token.clone().map(|token| follow_token(token, self.token_file)).transpose()?,
            token,
            seal_key: self.seal_key_file.as_deref().map(read_seal_key).transpose()?,
            unseal: self.unseal == Some(true),
            allow_open,
            certificates: certificates(self.tls_cert, self.tls_key, self.tls_ca, clients_optional)?,
            hosts: list("--http-host", self.http_host, host, "a host name without a port, such as jobs.example")?,
            origins: list(
                "--http-origin",
                self.http_origin,
                origin,
                "one origin without a path, such as https://app.example",
            )?,
            ..Security::default()
        })
    }

    /// Validates the Redis options, without connecting.
    pub(crate) fn redis(&self) -> Result<Option<Redis>, OptionError> {
        let file = self.redis_password_file.as_deref();
        check(self.redis_cert.is_some() == self.redis_key.is_some(), || {
            "--redis-cert and --redis-key must be used together".to_owned()
        })?;
        let identity = self.redis_cert.as_deref().zip(self.redis_key.as_deref());
        let has_certificates = self.redis_ca.is_some() || identity.is_some();
        let Some(RedactedUrl(url)) = &self.redis_url else {
            check(!has_certificates, || "--redis-ca and --redis-cert need --redis-url".to_owned())?;
            return check(file.is_none(), || "--redis-password-file needs --redis-url".to_owned()).map(|()| None);
        };
        // A second colon before `@` means a password, since the first ends the scheme. Unix socket URLs put the
        // password in the query.
        let has_password =
            url.rsplit_once('@').is_some_and(|(user, _)| user.matches(':').count() > 1) || url.contains("pass=");
        check(
            !has_password || !option_source::is_on_command_line("redis-url", &option_source::command_line()),
            || {
                "--redis-url contains a password, and other users can see command lines; use --redis-password-file"
                    .into()
            },
        )?;
        let password = file.map(|path| read_password("--redis-password-file", path)).transpose()?;
        let secure =
            |redis: Redis| if has_certificates { redis.tls(self.redis_ca.as_deref(), identity) } else { Ok(redis) };
        Redis::new(url, password)
            .and_then(secure)
            .map(Some)
            .map_err(|error| OptionError(format!("--redis-url: {error}")))
    }
}

pub(crate) fn network(text: &str) -> Option<IpNet> {
    text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()).or_else(|_| text.parse()).ok()
}

/// Normalises an origin to the form that browsers send: lower case, without the default port.
fn origin(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let (scheme, host) = text.trim_end_matches('/').split_once("://")?;
    let (_, default_port) = [("http", ":80"), ("https", ":443")].into_iter().find(|known| known.0 == scheme)?;
    let is_valid = host.parse::<Host>().is_ok() || host.parse::<Address>().is_ok();
    is_valid.then(|| format!("{scheme}://{}", host.trim_end_matches(default_port)))
}

pub(crate) fn one_or_more<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string, or a list of strings")]
    enum OneOrMore {
        One(String),
        More(Vec<String>),
    }
    Ok(Some(match OneOrMore::deserialize(from)? {
        OneOrMore::One(text) => vec![text],
        OneOrMore::More(texts) => texts,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_spelled_as_browsers_send_them() {
        assert_eq!(origin("HTTPS://App.example:443/").unwrap(), "https://app.example");
        assert_eq!(origin("http://[::1]:8080").unwrap(), "http://[::1]:8080");
        for bad in ["*", "null", "app.example", "https://app.example/page", "https://*.example", "ftp://a"] {
            assert_eq!(origin(bad), None, "{bad}");
        }
    }
}
