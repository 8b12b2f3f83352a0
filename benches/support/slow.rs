//! Simulates slow HTTP clients from one thread. A third of them send the headers byte by byte, a third send a body that
//! way, and a third request large responses without reading them. A connection that the server closes is reopened.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

use super::BenchError;
use super::http::ExpectedResponse;

/// How often each client sends something.
const SEND_INTERVAL: Duration = Duration::from_millis(500);
const LARGE: &str = "GET /openapi.json HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// For each kind of client, the text that it sends first and the text that it then repeats.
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
    pub(crate) fn connect(to: SocketAddr, count: usize) -> Result<SlowClients, BenchError> {
        // Check that the large response is served, because a short error would not fill any buffer.
        ExpectedResponse::new("\"openapi\"").fetch(to, None, LARGE)?;
        Ok(SlowClients { to, streams: (0..count).map(|nth| open(to, nth)).collect::<Result<_, _>>()? })
    }

    /// Runs the clients until `end`. Returns the number of reconnects.
    pub(crate) fn run(&mut self, end: Instant) -> io::Result<u64> {
        let mut due = Instant::now();
        let mut reopened = 0;
        let step = SEND_INTERVAL.div_f64(self.streams.len() as f64);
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
    // With loopback's default buffer and segment sizes, the kernel would buffer megabytes before the server blocks.
    socket.set_recv_buffer_size(2048)?;
    socket.set_tcp_mss(1400)?;
    socket.connect_timeout(&to.into(), Duration::from_secs(10))?;
    let mut stream = TcpStream::from(socket);
    stream.write_all(KINDS[nth % KINDS.len()].0.as_bytes())?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}
