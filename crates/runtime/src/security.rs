//! The settings that decide who may use a node.
//!
//! `Security` also has fields for gossip over UDP, files, replication and encryption, because users of the library set
//! them here. They are passed on to [`ProtocolConfig`](crate::ProtocolConfig) and
//! [`StorageConfig`](crate::StorageConfig), which the library does not export.

use ipnet::IpNet;
use mutirao_auth::Secret;
use mutirao_store::SealKey;
use mutirao_wire::Token;

/// The access control settings of a node. By default, everybody who reaches its port may use it, except that a node on
/// loopback keeps commands, apps and files to its own account.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// The cluster secret. Other nodes must prove that they know it, and clients need a token signed with it.
    pub secret: Option<Secret>,
    /// The token with which a worker without the secret authenticates. The worker's own port then serves only public
    /// requests.
    pub token: Option<Token>,
    /// Watches the file that `token` was read from for changes.
    #[doc(hidden)]
    pub token_file: Option<mutirao_transport::TokenFile>,
    /// Addresses that need neither a token nor TLS. They cannot run commands or manage tokens.
    pub allow_open: Vec<IpNet>,
    /// The TLS certificates for inbound connections and for connections to other nodes.
    pub certificates: Option<mutirao_transport::Certificates>,
    /// Names that HTTP clients may use for this node, besides IP addresses, `localhost` and its own names.
    pub hosts: Vec<String>,
    /// Origins, such as `https://app.example`, whose pages may use the HTTP API.
    pub origins: Vec<String>,
    /// Disables a master's UDP port for gossip. Gossip then uses only TCP, which is slower.
    pub no_udp: bool,
    /// The maximum size of a job file that a master accepts. The default is 1 GiB.
    pub max_file_bytes: Option<u64>,
    /// The size of a worker's input cache in bytes. 0 disables the cache. The default is 10 GiB.
    pub max_cache_bytes: Option<u64>,
    /// The default replication factor, which is the number of masters that store a job: 1 or 2. `None`: 1.
    pub copies: Option<u32>,
    /// The key for encryption at rest, which also authenticates stored data. Unencrypted state is converted at startup.
    pub seal_key: Option<SealKey>,
    /// Whether to convert state encrypted with `seal_key` back to plain text at startup.
    pub unseal: bool,
}
