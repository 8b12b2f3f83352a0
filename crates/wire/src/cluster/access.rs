//! Messages about authentication, and the permission that each message needs on a protected node.

use std::fmt;

use crate::declaration::codecs::{Hex, Id};
use crate::declaration::declare::{Sparse, declare, words};
use crate::{Address, Body, LeaseAction, MembersAction, Presence, Role};

words! {
    /// What the sender of a message must be allowed to do.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
    pub enum Permission of "public, read, submit, work, admin or node" {
        /// Nothing: everybody may send it.
        Public = "public",
        /// Look at the state of the cluster.
        Read = "read",
        /// Submit and change jobs, call services, and hold leases.
        Submit = "submit",
        /// Work for a master.
        Work = "work",
        /// Change the cluster.
        Admin = "admin",
        /// Speak as a master: vote, lend workers and give orders.
        Node = "node",
    }
}

impl Body {
    /// The permission that the sender of this message needs. Messages that name none are for nodes only.
    pub fn permission(&self) -> Permission {
        let speaking_as = |presence: &Option<Box<Presence>>| match presence.as_deref() {
            None => Permission::Public,
            Some(Presence { role: Role::Worker, .. }) => Permission::Work,
            Some(_) => Permission::Node,
        };
        match self {
            // These need more than the other requests of their declaration.
            Body::Publish(it) if it.key.starts_with(crate::SHARE_PREFIX) => Permission::Admin,
            Body::Publish(it) if it.key.starts_with(crate::DRAIN_PREFIX) => Permission::Admin,
            Body::Settings(query) if query.value.is_some() => Permission::Admin,
            Body::Members(action) if matches!(**action, MembersAction::Admit(_)) => Permission::Node,
            Body::Lease(lease) if matches!(lease.action, LeaseAction::Cancel { .. }) => Permission::Node,
            Body::Auth(auth) if matches!(**auth, Auth::Revoke { .. }) => Permission::Admin,
            Body::Auth(auth) if matches!(**auth, Auth::Revoked { .. }) => Permission::Node,

            // The core checks that the worker really has this order.
            Body::InnerCall(call) if call.origin.is_some() => Permission::Work,

            // These have several dialects, and so no declaration.
            Body::Heartbeat(heartbeat) if heartbeat.listens.is_some() => Permission::Node,
            Body::Heartbeat(heartbeat) if heartbeat.presence.is_none() && heartbeat.sender.is_some() => {
                Permission::Node
            }
            Body::Heartbeat(heartbeat) => speaking_as(&heartbeat.presence),
            Body::HeartbeatAnswer(answer) => speaking_as(&answer.presence),
            Body::Course(envelope) => envelope.payload.permission(),
            Body::Explained(_) => self.bare().permission(),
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
    /// Takes the text of a token, without the white space around it. Only a node checks whether it is valid.
    pub fn new(text: impl AsRef<str>) -> Token {
        Token(text.as_ref().trim().into())
    }

    /// The text. It must not go into logs or errors.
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
    /// `AUTH` with `ACTION`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub enum Auth by "ACTION" of "REVOKE, CHALLENGE, PROVE or REVOKED" {
        /// `REVOKE`: accept a token no longer, nor those that were obtained with it.
        Revoke {
            /// `TOKEN_ID`: the claim `jti` of the token.
            token_id: String = "TOKEN_ID" as Id,
            /// `EXPIRES`: the claim `exp` of the token, in seconds since 1970. Without it the revocation is kept for
            /// ever.
            expires: Option<u64> = "EXPIRES",
        } = "REVOKE",
        /// `CHALLENGE`: a node asks the node that it has called for a proof of the secret.
        Challenge {
            /// `NONCE`: 32 hexadecimal digits that are never used twice.
            nonce: String = "NONCE" as Hex<32>,
            /// `CLAIMS`: the token of the speaker without its signature, if it has a token instead of the secret.
            claims: Option<String> = "CLAIMS",
            /// `TO`: the address that the speaker has called, and the one that it has resolved that to. A node that has
            /// neither refuses, so that nobody can pass the challenge on. Left out if any node may answer.
            to: Vec<Address> = "TO" as Sparse,
        } = "CHALLENGE",
        /// `PROVE`: the calling node gives its own proof.
        Prove {
            /// `PROOF`: 64 hexadecimal digits.
            proof: String = "PROOF" as Hex<64>,
        } = "PROVE",
        /// `REVOKED`: a node passes a revocation on. Nobody answers.
        Revoked {
            /// `TOKEN_ID`.
            token_id: String = "TOKEN_ID" as Id,
            /// `EXPIRES`.
            expires: Option<u64> = "EXPIRES",
        } = "REVOKED",
    }
}

declare! {
    /// The answer to `AUTH` `CHALLENGE`.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AuthProof {
        /// `NONCE`: the challenge of the called node.
        pub nonce: String = "NONCE" as Hex<32>,
        /// `PROOF`: 64 hexadecimal digits.
        pub proof: String = "PROOF" as Hex<64>,
    }

    /// The answer to any other `AUTH`: what this connection may do.
    #[derive(Clone, Debug, PartialEq, Eq, Hash)]
    pub struct AuthAnswer {
        /// `PERMISSIONS` of the asker.
        pub permissions: Vec<Permission> = "PERMISSIONS",
        /// `SUBJECT`: the claim `sub` of its token. Left out without a token.
        pub subject: Option<String> = "SUBJECT",
    }
}
