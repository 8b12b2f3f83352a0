//! The settings that decide who may use a node.
//!
//! Programs also set gossip over UDP, files, copies and encryption here, since these fields are published. They are
//! passed on to [`Protocols`](crate::Protocols) and [`Storage`](crate::Storage), where new settings belong.

use ipnet::IpNet;
use mutirao_auth::Secret;
use mutirao_store::SealKey;
use mutirao_wire::Token;

/// Who may use a node. By default, everybody who reaches its port.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Security {
    /// Other nodes must prove this secret, and clients need a token that is signed with it.
    pub secret: Option<Secret>,
    /// What a worker without the secret authenticates with. Its own port then serves only what is public.
    pub token: Option<Token>,
    /// Follows the file that `token` was read from.
    #[doc(hidden)]
    pub token_file: Option<mutirao_transport::TokenFile>,
    /// Addresses that need neither a token nor TLS. They cannot run commands or manage tokens.
    pub allow_open: Vec<IpNet>,
    /// TLS on the port, and to other nodes.
    pub certificates: Option<mutirao_transport::Certificates>,
    /// Names that HTTP clients may use for this node, besides IP addresses, `localhost` and its own names.
    pub hosts: Vec<String>,
    /// Origins, such as `https://app.example`, whose pages may use the HTTP API.
    pub origins: Vec<String>,
    /// A master opens no UDP port for gossip, which then uses only TCP and is slower.
    pub no_udp: bool,
    /// The size of the largest file of a job that a master takes. `None`: 1 GiB.
    pub max_file_bytes: Option<u64>,
    /// How many bytes of inputs a worker keeps for later jobs. 0 keeps none. `None`: 10 GiB.
    pub max_cache_bytes: Option<u64>,
    /// How many masters store a job that does not say so itself: 1 or 2. `None`: 1.
    pub copies: Option<u32>,
    /// Encrypts and authenticates what the node stores. Plain state is converted at the start.
    pub seal_key: Option<SealKey>,
    /// Converts state that is encrypted with `seal_key` back to plain at the start.
    pub unseal: bool,
}
