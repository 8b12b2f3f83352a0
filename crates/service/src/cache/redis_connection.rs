//! Connects to a single Redis server or a Redis Cluster, optionally over TLS.
//!
//! Cluster mode is detected by querying the server in the URL, so it needs no option.

use std::path::Path;
use std::time::Duration;
use std::{fmt, fs, io};

use redis::cluster::{ClusterClient, ClusterConnection};
use redis::{
    Client, ClientTlsConfig, Connection, ConnectionAddr, InfoDict, IntoConnectionInfo, Pipeline, RedisResult,
    TlsCertificates, Value, cmd,
};

/// The timeout for a request, and for a lookup waiting in the queue.
pub(super) const TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of cluster servers to remember.
const MAX_SERVERS: usize = 16;

/// The address and credentials of a Redis server, version 6.2 or later. It may be any server of a Redis Cluster.
/// `Debug` shows only the address.
#[derive(Clone)]
pub struct Redis {
    client: Client,
    certificates: Option<TlsCertificates>,
}

impl Redis {
    /// Reads a URL such as `redis://host:6379/0`, without connecting. `password` replaces the one in the URL.
    /// `rediss://` uses TLS, and trusts the certificate authorities of the system.
    ///
    /// # Errors
    /// The URL is invalid. The error does not quote it, because it may contain a password.
    pub fn new(url: &str, password: Option<String>) -> io::Result<Redis> {
        let client = url.into_connection_info().and_then(|info| {
            let mut settings = info.redis_settings().clone().set_skip_set_lib_name();
            if let Some(password) = password {
                settings = settings.set_password(password);
            }
            Client::open(info.set_redis_settings(settings))
        });
        let skips_checks = |client: &Client| {
            matches!(client.get_connection_info().addr(), ConnectionAddr::TcpTls { insecure: true, .. })
        };
        let client = client.ok().filter(|client| !skips_checks(client)).ok_or_else(|| {
            invalid(
                "the Redis URL is invalid; expected redis://HOST[:PORT][/DATABASE], rediss:// for TLS, or unix:///PATH",
            )
        })?;
        Ok(Redis { client, certificates: None })
    }

    /// Loads the PEM files for `rediss://` once. `authority` replaces the system's CAs. `identity` is this node's
    /// client certificate and key, which Redis requires by default.
    ///
    /// # Errors
    /// The URL does not begin with `rediss://`, or a file cannot be read or used.
    pub fn tls(self, authority: Option<&Path>, identity: Option<(&Path, &Path)>) -> io::Result<Redis> {
        let info = self.client.get_connection_info().clone();
        if !matches!(info.addr(), ConnectionAddr::TcpTls { .. }) {
            return Err(invalid(
                "Redis certificates are only used with TLS, which needs a URL that begins with rediss://",
            ));
        }
        let client_tls = match identity {
            Some((certificate, key)) => Some(ClientTlsConfig {
                client_cert: read_pem(certificate, "CERTIFICATE")?,
                client_key: read_pem(key, "KEY")?,
            }),
            None => None,
        };
        let root_cert = authority.map(|path| read_pem(path, "CERTIFICATE")).transpose()?;
        let certificates = TlsCertificates { client_tls, root_cert };
        let client = Client::build_with_tls(info, certificates.clone()).map_err(io::Error::other)?;
        Ok(Redis { client, certificates: Some(certificates) })
    }

    /// Connects to Redis. `servers` lists the cluster's servers as of the last connection, and is updated.
    pub(super) fn connect(&self, servers: &mut Vec<ConnectionAddr>) -> RedisResult<RedisConnection> {
        match self.connect_to_first_server() {
            Ok(Some(single)) => {
                servers.clear();
                Ok(single)
            }
            Err(error) if servers.is_empty() => Err(error),
            _ => self.connect_to_cluster(servers),
        }
    }

    /// Connects to the server in the URL. `None` if it belongs to a cluster.
    fn connect_to_first_server(&self) -> RedisResult<Option<RedisConnection>> {
        let mut connection = self.client.get_connection_with_timeout(TIMEOUT)?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        connection.set_write_timeout(Some(TIMEOUT))?;
        let info: InfoDict = cmd("INFO").arg("server").query(&mut connection)?;
        let run_id = info.get("run_id").ok_or_else(|| {
            io::Error::other("the server's reply to INFO has no run_id, which the cache needs to detect restarts")
        })?;
        // Valkey has renamed the field.
        let mode: Option<String> = info.get("redis_mode").or_else(|| info.get("server_mode"));
        Ok((mode.as_deref() != Some("cluster")).then(|| RedisConnection::Single(Box::new(connection), run_id)))
    }

    fn connect_to_cluster(&self, servers: &mut Vec<ConnectionAddr>) -> RedisResult<RedisConnection> {
        let first = self.client.get_connection_info();
        let others = servers.iter().map(|address| first.clone().set_addr(address.clone()));
        let mut builder = ClusterClient::builder([first.clone()].into_iter().chain(others));
        if let Some(certificates) = self.certificates.clone() {
            builder = builder.certs(certificates);
        }
        // Retry once, to follow a moved slot. Calls must not wait for anything slower, such as a failover.
        let builder = builder.retries(1).min_retry_wait(1).max_retry_wait(10);
        let mut cluster = builder.connection_timeout(TIMEOUT).response_timeout(TIMEOUT).build()?.get_connection()?;
        cluster.set_write_timeout(Some(TIMEOUT))?;
        let listing: String = cmd("CLUSTER").arg("NODES").query(&mut cluster)?;
        *servers =
            listing.lines().filter_map(|line| parse_node_address(line, first.addr())).take(MAX_SERVERS).collect();
        let mut link = RedisConnection::Cluster(Box::new(cluster));
        link.ping().map(|()| link)
    }
}

impl fmt::Debug for Redis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Redis at {}", self.client.get_connection_info().addr())
    }
}

fn invalid(detail: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, detail)
}

/// Reads a PEM file and checks that it has a section of this kind. The library would treat any other file as an empty
/// list.
fn read_pem(path: &Path, kind: &str) -> io::Result<Vec<u8>> {
    let name = path.display();
    let bytes = fs::read(path).map_err(|error| io::Error::new(error.kind(), format!("cannot read {name}: {error}")))?;
    if !String::from_utf8_lossy(&bytes).contains(&format!("{kind}-----")) {
        return Err(invalid(&format!("{name} has no {} in PEM form", kind.to_lowercase())));
    }
    Ok(bytes)
}

/// Parses the address in a line of `CLUSTER NODES` (`ID IP:PORT@BUS[,HOST] ...`), using the TLS settings of `template`.
fn parse_node_address(line: &str, template: &ConnectionAddr) -> Option<ConnectionAddr> {
    let (socket, rest) = line.split(' ').nth(1)?.split_once('@')?;
    let (ip, node_port) = socket.rsplit_once(':')?;
    let node_host = rest.split(',').nth(1).into_iter().chain([ip]).find(|host| !host.is_empty())?;
    let mut address = template.clone();
    if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut address {
        node_host.clone_into(host);
        *port = node_port.parse().ok()?;
    }
    Some(address)
}

/// An open connection.
pub(super) enum RedisConnection {
    /// A connection to a single server, with its `run_id`.
    Single(Box<Connection>, String),
    Cluster(Box<ClusterConnection>),
}

impl RedisConnection {
    /// Pings the server, or every primary of a cluster.
    pub(super) fn ping(&mut self) -> RedisResult<()> {
        self.execute(redis::pipe().cmd("PING"))
    }

    /// Executes commands in order, stopping at the first error.
    pub(super) fn execute(&mut self, commands: &Pipeline) -> RedisResult<()> {
        match self {
            RedisConnection::Single(connection, _) => exchange(connection, commands).map(drop),
            RedisConnection::Cluster(cluster) => {
                commands.cmd_iter().try_for_each(|command| command.exec(&mut **cluster))
            }
        }
    }
}

/// Sends commands and returns the last reply. Stops at the first error, whereas [`Pipeline::query`] would wait for the
/// timeout once for each command.
pub(super) fn exchange(connection: &mut Connection, commands: &Pipeline) -> RedisResult<Value> {
    connection.send_packed_command(&commands.get_packed_pipeline())?;
    commands.cmd_iter().try_fold(Value::Nil, |_, _| connection.recv_response()?.extract_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_appear_neither_in_debug_output_nor_in_errors() {
        let redis = Redis::new("rediss://me:hidden@127.0.0.1:1/2", Some("hidden".to_owned())).unwrap();
        assert_eq!(format!("{redis:?}"), "Redis at 127.0.0.1:1");
        for url in
            ["hidden", "http://:hidden@localhost", "redis://localhost/hidden", "rediss://:hidden@localhost#insecure"]
        {
            assert!(!format!("{:?}", Redis::new(url, None).unwrap_err()).contains("hidden"));
        }
    }

    #[test]
    fn a_cluster_server_is_addressed_by_hostname_if_it_has_one() {
        let template = ConnectionAddr::Tcp("first".to_owned(), 1);
        let address = |line| parse_node_address(line, &template).map(|address| address.to_string());
        assert_eq!(address("07c3 10.0.0.1:7000@17000 master").unwrap(), "10.0.0.1:7000");
        assert_eq!(address("07c3 10.0.0.1:7000@17000,cache,shard-id=1 master").unwrap(), "cache:7000");
        assert_eq!(address("07c3 :0@0 master,noaddr"), None);
    }
}
