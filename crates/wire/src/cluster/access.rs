//! Messages about authentication, and the permission that each message needs on a protected node.

use std::fmt;

use crate::declaration::codecs::{Hex, IdString};
use crate::declaration::declare::{Sparse, declare, words};
use crate::{Address, Body, LeaseAction, MembersAction, Presence, Role};

words! {
    /// A permission that the sender of a message may be required to have.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Permission of "public, read, submit, work, admin or node" {
        /// No permission needed: anyone may send the message.
        Public = "public",
        /// Read the state of the cluster.
        Read = "read",
        /// Submit and change jobs, call services, and hold leases.
        Submit = "submit",
        /// Act as a worker.
        Work = "work",
        /// Administer the cluster.
        Admin = "admin",
        /// Act as a master: vote, lend workers and send them commands.
        Node = "node",
    }
}

impl Body {
    /// The permission that the sender of this message needs. Messages without a declared permission are for nodes only.
    pub fn permission(&self) -> Permission {
        let for_role = |presence: &Option<Box<Presence>>| match presence.as_deref() {
            None => Permission::Public,
            Some(Presence { role: Role::Worker, .. }) => Permission::Work,
            Some(_) => Permission::Node,
        };
        match self {
            // These requests need a higher permission than the one declared for their task.
            Body::Publish(it) if it.key.starts_with(crate::SHARE_PREFIX) => Permission::Admin,
            Body::Publish(it) if it.key.starts_with(crate::batch_control::CONTROL_PREFIX) => Permission::Admin,
            Body::Publish(it) if it.key.starts_with(crate::DRAIN_PREFIX) => Permission::Admin,
            Body::Settings(query) if query.value.is_some() => Permission::Admin,
            Body::Members(action) if matches!(**action, MembersAction::Admit(_)) => Permission::Node,
            Body::Lease(lease) if matches!(lease.action, LeaseAction::Cancel { .. }) => Permission::Node,
            Body::Auth(auth) if matches!(**auth, Auth::Revoke { .. }) => Permission::Admin,
            Body::Auth(auth) if matches!(**auth, Auth::Revoked { .. }) => Permission::Node,

            // The core checks that the attempt in `origin` is really assigned to the worker that sent the call.
            Body::InnerCall(call) if call.origin.is_some() => Permission::Work,

            // These messages exist in several dialects, so they are not in the `tasks!` table, which gives the others
            // their permissions.
            Body::Heartbeat(heartbeat) if heartbeat.listens.is_some() => Permission::Node,
            Body::Heartbeat(heartbeat) if heartbeat.presence.is_none() && heartbeat.sender.is_some() => {
                Permission::Node
            }
            Body::Heartbeat(heartbeat) => for_role(&heartbeat.presence),
            Body::HeartbeatAnswer(answer) => for_role(&answer.presence),
            Body::Course(envelope) => envelope.payload.permission(),
            Body::Login(_) => Permission::Public,
            Body::Usage(_) => Permission::Read,
            Body::Query { .. } => Permission::Submit,
            Body::WorkerAlive(_)
            | Body::WorkerStatus(_)
            | Body::JobOutput(_)
            | Body::Progress(_)
            | Body::TaskRequest { .. }
            | Body::Pong { .. }
            | Body::ElectionAck { .. }
            | Body::Register(_)
            | Body::Version1(_)
            | Body::Piggyback(_)
            | Body::StatusAck(_)
            | Body::Error(_) => Permission::Work,
            declared => declared.declared_permission().unwrap_or(Permission::Node),
        }
    }
}

/// A token that grants access to protected nodes: a JWT. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Token(Box<str>);

impl Token {
    /// Wraps a token, trimming surrounding whitespace. Validation is left to the node that receives it.
    pub fn new(text: impl AsRef<str>) -> Token {
        Token(text.as_ref().trim().into())
    }

    /// The raw token. It must not appear in logs or errors.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token")
    }
}

declare! {
    /// An `AUTH` request with an `ACTION`: a token revocation or a step of the handshake between nodes.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Auth by "ACTION" of "REVOKE, CHALLENGE, PROVE or REVOKED" {
        /// `REVOKE`: stop accepting a token and any tokens obtained with it.
        Revoke {
            /// `TOKEN_ID`: the claim `jti` of the token.
            token_id: String = "TOKEN_ID" as IdString,
            /// `EXPIRES`: the claim `exp` of the token, in seconds since 1970. Without it the revocation is kept for
            /// ever.
            expires: Option<u64> = "EXPIRES",
        } = "REVOKE",
        /// `CHALLENGE`: the connecting node asks its peer to prove that it knows the secret.
        Challenge {
            /// `NONCE`: 32 hexadecimal digits that are never used twice.
            nonce: String = "NONCE" as Hex<32>,
            /// `CLAIMS`: the token of the sender without its signature, if it has a token instead of the secret.
            claims: Option<String> = "CLAIMS",
            /// `TO`: the address that the sender connected to, and its resolved form. A node that has neither address
            /// refuses, so that an attacker cannot relay the challenge to another node. Omitted if any node may answer.
            to: Vec<Address> = "TO" as Sparse,
        } = "CHALLENGE",
        /// `PROVE`: the connecting node sends its own proof.
        Prove {
            /// `PROOF`: 64 hexadecimal digits.
            proof: String = "PROOF" as Hex<64>,
        } = "PROVE",
        /// `REVOKED`: a node forwards a revocation. There is no answer.
        Revoked {
            /// `TOKEN_ID`: the `jti` claim of the revoked token.
            token_id: String = "TOKEN_ID" as IdString,
            /// `EXPIRES`: the `exp` claim of the revoked token.
            expires: Option<u64> = "EXPIRES",
        } = "REVOKED",
    }
}

declare! {
    /// The answer to `AUTH` `CHALLENGE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AuthProof {
        /// `NONCE`: the responding node's own challenge.
        pub nonce: String = "NONCE" as Hex<32>,
        /// `PROOF`: 64 hexadecimal digits.
        pub proof: String = "PROOF" as Hex<64>,
    }

    /// The answer to `AUTH` requests other than `CHALLENGE`: the connection's permissions.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AuthAnswer {
        /// `PERMISSIONS` of the requester.
        pub permissions: Vec<Permission> = "PERMISSIONS",
        /// `SUBJECT`: the `sub` claim of the connection's token. Omitted without a token.
        pub subject: Option<String> = "SUBJECT",
    }
}
