//! Gives an accepted connection the protocol that its first bytes show: TLS, HTTP or lines. Inside TLS they decide again.

use mutirao_wire::Opening;

use super::transport::Stream;
use crate::event_loop::reactor::Reactor;

impl Reactor {
    /// Takes the input if it begins HTTP or TLS. Returns `false` if it is for the line session.
    #[inline]
    pub(crate) fn switch_protocol(&mut self, slot: usize, input: &[u8]) -> bool {
        let Some(connection) = self.connections.get(slot) else { return true };
        match connection.session.opening(input) {
            Some((Opening::Http, before)) => {
                let input = [before, input].concat();
                self.begin_http(slot);
                if self.waits_for_slice(slot) {
                    self.hold(slot, &input)
                } else {
                    self.serve_http(slot, &input)
                }
                true
            }
            Some((Opening::Tls, _)) if !connection.stream.is_encrypted() => self.begin_tls(slot, input),
            _ => false,
        }
    }

    /// Returns `false` if this node has no certificate.
    fn begin_tls(&mut self, slot: usize, first: &[u8]) -> bool {
        let Some(certificates) = self.access.certificates.as_ref().filter(|it| it.serves()) else { return false };
        let layered = self.connections.change_stream(slot, |stream| match stream {
            Stream::Plain(socket) => certificates.accept(socket, first).map(Stream::Layered),
            layered => Ok(layered),
        });
        if let Err((armed, error)) = layered {
            self.cancel_timer(slot, armed);
            log::debug!(target: crate::LOG, "a TLS handshake failed: {error}");
        }
        true
    }
}
