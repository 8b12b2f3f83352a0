//! Fuzzes message decoding: it never panics, and every decoded message or error answer survives a round trip. The same
//! bytes are also read as a datagram on the gossip port.

use mutirao_wire::course::Payload;
use mutirao_wire::doctor::Echo;
use mutirao_wire::gossip::{MAX_PACKET_BYTES, Packet};
use mutirao_wire::{Body, MAX_LINE_BYTES, ServerId, Undecoded, decode, encode};

/// Runs one case. Panics if an invariant is violated.
pub(crate) fn run(line: &[u8]) {
    datagram(line);
    let mut message = match decode(line) {
        Ok(message) => message,
        Err(Undecoded::Refused(answer)) => *answer,
        Err(Undecoded::Ignored) => return,
    };
    // The list of ignored fields is only used for the answer, and is never encoded.
    match &mut message.body {
        Body::Submit(job) => job.submit.ignored = None,
        Body::Call(call) => call.ignored = None,
        Body::Broadcast(broadcast) => broadcast.ignored = None,
        _ => {}
    }
    let mut encoded = Vec::new();
    encode(&message, &mut encoded);
    let (newline, rendered) = encoded.split_last().expect("a line has a newline");
    assert_eq!((*newline, rendered.contains(&b'\n')), (b'\n', false), "one line");
    // Encoding may lengthen a line, and a page or a text beyond the limit is truncated.
    if rendered.len() <= MAX_LINE_BYTES {
        let again = decode(rendered);
        if let (Body::Course(first), Ok(Body::Course(second))) = (&mut message.body, again.as_ref().map(|it| &it.body))
        {
            // The digest covers keys that are never sent, and an unreadable line is sent as its error.
            first.digest = second.digest;
            if let Payload::Unreadable { code, detail, .. } = &first.payload {
                first.payload = Payload::error(code, detail);
            }
        }
        assert_eq!(again.as_ref(), Ok(&message), "{}", String::from_utf8_lossy(rendered));
    }
}

fn datagram(bytes: &[u8]) {
    if let Some(packet) = Packet::decode(bytes) {
        let mut encoded = Vec::new();
        packet.encode(&mut encoded);
        assert_eq!(Packet::decode(&encoded), (encoded.len() <= MAX_PACKET_BYTES).then_some(packet));
    }
    let own = ServerId::new("own").expect("a valid id");
    if let Some(answer) = Echo::answer(bytes, &own) {
        assert!(answer.len() <= bytes.len(), "no amplification");
        assert_eq!(Echo::answer(&answer, &own), None, "an answer is not answered");
    }
}
