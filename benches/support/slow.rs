//! Slow HTTP clients, played by one thread. A third sends a head byte by byte, a third does so with a body, and a third
//! asks for large responses and reads none. A connection that the server closes is opened again.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

use super::Failure;
use super::http::Expected;

/// How often each client sends something.
const PACE: Duration = Duration::from_millis(500);
const LARGE: &str = "GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// What each kind of client sends first, and what it sends again and again.
const KINDS: [(&str, &str); 3] = [
    ("GET /health HTTP/1.1\r\nHost: localhost\r\nX-Slow: ", "a"),
    (
        "POST /rpc/system/echo HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: 4096\r\n\r\n",
        " ",
    ),
    (LARGE, LARGE),
];

pub(crate) struct SlowClients {
    to: SocketAddr,
    streams: Vec<TcpStream>,
}

impl SlowClients {
    pub(crate) fn connect(to: SocketAddr, count: usize) -> Result<SlowClients, Failure> {
        // A short error in its place would fill no buffer.
        Expected::new("\"openapi\"").fetch(to, None, LARGE)?;
        Ok(SlowClients { to, streams: (0..count).map(|nth| open(to, nth)).collect::<Result<_, _>>()? })
    }

    /// Keeps all clients going until `end`. Returns how many connections were opened again.
    pub(crate) fn run(&mut self, end: Instant) -> io::Result<u64> {
        let mut due = Instant::now();
        let mut reopened = 0;
        let step = PACE.div_f64(self.streams.len() as f64);
        for nth in (0..self.streams.len()).cycle().take_while(|_| Instant::now() < end) {
            due += step;
            if nth % 16 == 0 {
                std::thread::sleep(due.saturating_duration_since(Instant::now()));
            }
            let stream = &mut self.streams[nth];
            let (_, more) = KINDS[nth % KINDS.len()];
            // Any response to an unfinished request means that the server has given up on it.
            let refused = more != LARGE && stream.read(&mut [0]).is_ok();
            if refused || stream.write(more.as_bytes()).is_err_and(|error| error.kind() != ErrorKind::WouldBlock) {
                *stream = open(self.to, nth)?;
                reopened += 1;
            }
        }
        Ok(reopened)
    }
}

fn open(to: SocketAddr, nth: usize) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // With the buffers and segments of loopback, the kernel would take megabytes before the server had to wait.
    socket.set_recv_buffer_size(2048)?;
    socket.set_tcp_mss(1400)?;
    socket.connect_timeout(&to.into(), Duration::from_secs(10))?;
    let mut stream = TcpStream::from(socket);
    stream.write_all(KINDS[nth % KINDS.len()].0.as_bytes())?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}
