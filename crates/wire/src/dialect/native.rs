//! The heartbeats of this project: `SERVER_ID`, a description of the node, and its load.

use crate::encode::{Object, encode};
use crate::{Body, GroupPresence, Heartbeat, Message, Presence, RequestId};

/// Appends a heartbeat to a node that is known to be native.
pub(super) fn heartbeat(presence: &Presence, id: Option<&RequestId>, out: &mut Vec<u8>) {
    Object::begin(out).text("TASK", "HEARTBEAT").id(id).all(presence).end();
}

/// Many classroom programs read at most this many bytes at once, and take them for a whole line.
const ONE_READ: usize = 1024;

/// Appends a heartbeat to a node whose dialect is not known. It has `SERVER_UUID` and the native fields, so every
/// generation understands it.
///
/// If it is longer than [`ONE_READ`], the services are left out, and then the state of the group, too. If the answer
/// shows that the other node is native, the next heartbeat has them.
pub(super) fn first_heartbeat(heartbeat: &Heartbeat, presence: &Presence, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let start = out.len();
    let render = |presence: &Presence, out: &mut Vec<u8>| {
        let line = Object::begin(out).text("TASK", "HEARTBEAT").id(id);
        let sender = (!heartbeat.names_only_worker()).then_some(presence.server_id.as_str());
        line.maybe("SERVER_UUID", sender).all(presence).worker_listens(heartbeat).end();
    };
    render(presence, out);
    if out.len() - start > ONE_READ {
        out.truncate(start);
        let shorter = Presence { services: Vec::new(), ..presence.clone() };
        render(&shorter, out);
        if out.len() - start > ONE_READ {
            out.truncate(start);
            render(&Presence { group_presence: GroupPresence::default(), ..shorter }, out);
        }
    }
}

/// Appends a heartbeat with only those fields that `heartbeat` has.
pub(super) fn plain_heartbeat(heartbeat: &Heartbeat, id: Option<&RequestId>, out: &mut Vec<u8>) {
    encode(&Message { id: id.cloned(), body: Body::Heartbeat(heartbeat.clone()) }, out);
}
