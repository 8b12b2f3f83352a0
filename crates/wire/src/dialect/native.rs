//! Encodes native heartbeats, which carry `SERVER_ID`, a description of the node, and its load.

use crate::encode::{ObjectWriter, encode};
use crate::{Body, GroupPresence, Heartbeat, Message, Presence, RequestId};

/// Appends a heartbeat to a node that is known to be native.
pub(super) fn heartbeat(presence: &Presence, id: Option<&RequestId>, out: &mut Vec<u8>) {
    ObjectWriter::begin(out).text("TASK", "HEARTBEAT").id(id).flatten(presence).end();
}

/// Many classroom programs read at most this many bytes at once, and treat them as a whole line.
const CLASSROOM_READ_BYTES: usize = 1024;

/// Appends a heartbeat to a node whose dialect is not known. It has `SERVER_UUID` and the native fields, so every
/// generation understands it.
///
/// If the heartbeat exceeds [`CLASSROOM_READ_BYTES`], the services are omitted, and then the group state too. If the
/// answer shows that the peer is native, the next heartbeat includes them.
pub(super) fn first_heartbeat(heartbeat: &Heartbeat, presence: &Presence, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let start = out.len();
    let render = |presence: &Presence, out: &mut Vec<u8>| {
        let line = ObjectWriter::begin(out).text("TASK", "HEARTBEAT").id(id);
        let sender = (!heartbeat.names_only_worker()).then_some(presence.server_id.as_str());
        line.maybe("SERVER_UUID", sender).flatten(presence).worker_listens(heartbeat).end();
    };
    render(presence, out);
    if out.len() - start > CLASSROOM_READ_BYTES {
        out.truncate(start);
        let shorter = Presence { services: Vec::new(), ..presence.clone() };
        render(&shorter, out);
        if out.len() - start > CLASSROOM_READ_BYTES {
            out.truncate(start);
            render(&Presence { group_presence: GroupPresence::default(), ..shorter }, out);
        }
    }
}

/// Appends a heartbeat with only those fields that `heartbeat` has.
pub(super) fn plain_heartbeat(heartbeat: &Heartbeat, id: Option<&RequestId>, out: &mut Vec<u8>) {
    encode(&Message { id: id.cloned(), body: Body::Heartbeat(heartbeat.clone()) }, out);
}
