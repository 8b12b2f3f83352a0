//! A minimal gRPC client for comparing with etcd: unary calls over one HTTP/2 connection, without I/O.
//!
//! etcd's JSON gateway would cost it a second hop and a translation of each request, and a gRPC crate would add a
//! hundred dependencies. A fixed call needs little. Headers are literals that are never indexed (RFC 7541, 6.2.2), so
//! no state is kept between requests. Only the message of a response is read, because its presence means that the call
//! succeeded.

/// The initial flow-control window in bytes, for each stream and for the whole connection.
const INITIAL_WINDOW: i64 = 65_535;
/// The maximum frame size in either direction.
const MAX_FRAME: usize = 16_384;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;
/// Flag 1 marks the end of the stream on DATA and HEADERS frames, and an acknowledgement on SETTINGS and PING frames.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GrpcResponse {
    /// The call's stream id.
    pub(crate) stream: u32,
    /// The response message. `None` if the call failed; the reason is in headers that are not parsed.
    pub(crate) message: Option<Vec<u8>>,
}

/// The protocol state of one HTTP/2 connection.
pub(crate) struct GrpcConnection {
    next_stream: u32,
    /// The remaining send window, in bytes.
    window: i64,
    /// Bytes received since the last WINDOW_UPDATE was sent.
    unacked_bytes: u32,
    input: Vec<u8>,
    /// The open streams, each with the part of its message received so far.
    open: Vec<(u32, Vec<u8>)>,
}

/// Writes the client's connection preface.
pub(crate) fn preface(out: &mut Vec<u8>) {
    out.extend_from_slice(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    // SETTINGS_HEADER_TABLE_SIZE 0, so that response headers need no state either.
    frame(SETTINGS, 0, 0, &[0, 1, 0, 0, 0, 0], out);
}

impl GrpcConnection {
    /// A connection on which only [`preface`] has been sent.
    pub(crate) fn new() -> GrpcConnection {
        GrpcConnection { next_stream: 1, window: INITIAL_WINDOW, unacked_bytes: 0, input: Vec::new(), open: Vec::new() }
    }

    /// Starts a call, for example to `/etcdserverpb.KV/Put`. Returns its stream id.
    pub(crate) fn call(&mut self, path: &str, message: &[u8], out: &mut Vec<u8>) -> Result<u32, String> {
        let stream = self.next_stream;
        self.next_stream += 2;
        let mut headers = Vec::with_capacity(128);
        // :method POST and :scheme http are in the static table.
        headers.extend_from_slice(&[0x83, 0x86]);
        let literals =
            [(":path", path), (":authority", "etcd"), ("content-type", "application/grpc"), ("te", "trailers")];
        for (name, value) in literals {
            headers.push(0);
            for text in [name, value] {
                // Longer strings would need a multi-byte length.
                headers.push(u8::try_from(text.len()).ok().filter(|it| *it < 127).ok_or("a header is too long")?);
                headers.extend_from_slice(text.as_bytes());
            }
        }
        frame(HEADERS, END_HEADERS, stream, &headers, out);
        let mut data = vec![0];
        data.extend_from_slice(&u32::try_from(message.len()).map_err(|_| "the message is too long")?.to_be_bytes());
        data.extend_from_slice(message);
        self.window -= data.len() as i64;
        if self.window < 0 || data.len() > MAX_FRAME {
            return Err("etcd takes no more on this connection".to_owned());
        }
        frame(DATA, END_STREAM, stream, &data, out);
        self.open.push((stream, Vec::new()));
        Ok(stream)
    }

    /// Processes received bytes. Appends any frames to send to `out`, and completed calls to `answers`.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        out: &mut Vec<u8>,
        answers: &mut Vec<GrpcResponse>,
    ) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        let mut taken = 0;
        while let Some(head) = self.input.get(taken..taken + 9) {
            let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
            let kind = head[3];
            let flags = head[4];
            let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
            if length > MAX_FRAME {
                return Err(format!("a frame of {length} bytes"));
            }
            let Some(payload) = self.input.get(taken + 9..taken + 9 + length) else { break };
            taken += 9 + length;
            match kind {
                DATA => {
                    self.unacked_bytes += length as u32;
                    if let Some((_, message)) = self.open.iter_mut().find(|(open, _)| *open == stream) {
                        message.extend_from_slice(payload);
                    }
                }
                SETTINGS if flags & ACK == 0 => frame(SETTINGS, ACK, 0, &[], out),
                PING if flags & ACK == 0 => {
                    let payload = payload.to_vec();
                    frame(PING, ACK, 0, &payload, out);
                }
                WINDOW_UPDATE if stream == 0 => {
                    let bytes: [u8; 4] = payload.try_into().map_err(|_| "a WINDOW_UPDATE of another length")?;
                    self.window += i64::from(u32::from_be_bytes(bytes));
                }
                GOAWAY => return Err("etcd ends the connection".to_owned()),
                // Header values are ignored, and so are settings that allow more than this client uses.
                HEADERS | CONTINUATION | SETTINGS | PING | WINDOW_UPDATE | RST_STREAM => {}
                other => return Err(format!("a frame of kind {other}")),
            }
            let ended = kind == RST_STREAM || matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0;
            if ended && let Some(index) = self.open.iter().position(|(open, _)| *open == stream) {
                let (stream, message) = self.open.swap_remove(index);
                let message = (kind != RST_STREAM && message.len() >= 5).then(|| message[5..].to_vec());
                answers.push(GrpcResponse { stream, message });
            }
        }
        self.input.drain(..taken);
        if i64::from(self.unacked_bytes) > INITIAL_WINDOW / 2 {
            frame(WINDOW_UPDATE, 0, 0, &self.unacked_bytes.to_be_bytes(), out);
            self.unacked_bytes = 0;
        }
        Ok(())
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    let length = (payload.len() as u32).to_be_bytes();
    out.extend_from_slice(&[length[1], length[2], length[3], kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Encodes a protobuf PutRequest: `key` is field 1 and `value` is field 2.
pub(crate) fn put_request(key: &str, value: &str) -> Vec<u8> {
    let mut message = Vec::with_capacity(4 + key.len() + value.len());
    for (tag, text) in [(0x0a, key), (0x12, value)] {
        assert!(text.len() < 128, "its length is one byte");
        message.extend_from_slice(&[tag, text.len() as u8]);
        message.extend_from_slice(text.as_bytes());
    }
    message
}

/// Returns the integer in this field of a protobuf message, or the default 0 if it is absent. `None` if the message is
/// malformed.
pub(crate) fn varint_field(mut message: &[u8], field: u64) -> Option<u64> {
    while !message.is_empty() {
        let tag = varint(&mut message)?;
        match tag & 7 {
            0 => {
                let value = varint(&mut message)?;
                if tag >> 3 == field {
                    return Some(value);
                }
            }
            2 => {
                let length = usize::try_from(varint(&mut message)?).ok()?;
                message = message.get(length..)?;
            }
            _ => return None,
        }
    }
    Some(0)
}

/// Returns the nested message in field 1, which is the header in every etcd response.
pub(crate) fn header(mut message: &[u8]) -> Option<&[u8]> {
    if varint(&mut message)? != 0x0a {
        return None;
    }
    let length = usize::try_from(varint(&mut message)?).ok()?;
    message.get(..length)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}
