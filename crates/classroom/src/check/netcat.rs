//! Converts a case's transcript into a shell one-liner that replays the same bytes in the same order, with one netcat
//! per connection.
//!
//! The command terminates on its own, and works with the OpenBSD, macOS, nmap and traditional versions of netcat.

use super::dialect::kind;
use crate::socket::{ChannelKind, LoggedChannel, TranscriptEvent, TranscriptStep};

/// A transcript is truncated after this many writes.
const MAX_WRITES: usize = 16;

/// Builds a `printf` command that prints exactly `text`. The command uses only printable ASCII, and abbreviates long
/// runs of spaces or `x`.
fn printf(text: &str) -> String {
    let mut format = String::new();
    let mut arguments = String::new();
    for run in text.as_bytes().chunk_by(|a, b| a == b) {
        format += &match run[0] {
            byte @ (b'x' | b' ') if run.len() > 100 => {
                arguments += &format!(" \"$(printf %0{}d 0 | tr 0 '{}')\"", run.len(), char::from(byte));
                "%s".to_owned()
            }
            b'\n' => "\\n".repeat(run.len()),
            b'%' => "%%".repeat(run.len()),
            byte @ (b'\'' | b'\\' | b'`' | ..b' ' | 127..) => format!("\\{byte:03o}").repeat(run.len()),
            byte => char::from(byte).to_string().repeat(run.len()),
        };
    }
    format!("printf '{format}'{arguments}")
}

/// Defines the shell function `n`, which reads and prints the next line. It also answers heartbeats, which can arrive
/// at any time.
const READ_LINE_FN: &str = r#"n() { while read -r l; do printf '%s\n' "$l" | cat -v >&2; case $l in *HEARTBEAT*) echo '{"SERVER_UUID":"CHECKER","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}';; *) return;; esac; done; }"#;

/// A shell command that listens on a port for 15 s and replays the checker's answers. Each answer is triggered by an
/// incoming line rather than by a timer, because the program decides when to connect.
fn listener(steps: &[&TranscriptStep], port: LoggedChannel) -> String {
    let own = steps.iter().filter(|step| step.channel.address == port.address && step.channel.way == port.way);
    let turns = own.take(2 * MAX_WRITES).map(|step| match step.event {
        TranscriptEvent::Sent => format!("{}; sleep 0.3; ", printf(&step.text)),
        _ => "n; ".to_owned(),
    });
    let turns: String = turns.collect();
    let turns = turns.strip_prefix("n; ").unwrap_or(&turns);
    let (udp, keep) = if port.way == ChannelKind::Accepted { ("", "-k ") } else { ("u", "") };
    let ip = port.address.ip();
    // Traditional netcat takes the address through options that other versions reject, and serves only one connection.
    let address =
        format!("$(nc -h 2>&1 | grep -q v1.10 && echo -s {ip} -p || echo {keep}{ip}) {}", port.address.port());
    format!(
        "({READ_LINE_FN}; f=$(mktemp -u); mkfifo $f; (n; {turns}n) <$f | nc -l{udp} {address} >$f & {}; rm $f)",
        kill_after(15)
    )
}

/// A shell snippet that kills the last netcat after `seconds`. Netcat versions disagree on `-w` and `-q`, and macOS has
/// no `timeout`.
fn kill_after(seconds: u128) -> String {
    format!("sleep {seconds}; kill $! 2>&-")
}

/// The shell line that replays these steps. `None` if nothing was exchanged.
pub(super) fn line(steps: &[TranscriptStep]) -> Option<String> {
    let listens = |step: &&TranscriptStep| matches!(step.channel.way, ChannelKind::Accepted | ChannelKind::UdpAnswered);
    let matters = |step: &&TranscriptStep| !step.text.is_empty() && !step.text.contains("HEARTBEAT");
    // A master may ask its neighbour for help during any case. If the case itself connects to the master, such requests
    // and their refusals are background traffic, and are left out.
    let connects = steps.iter().any(|step| step.event == TranscriptEvent::Sent && !listens(&step));
    let is_routine = |step: &&TranscriptStep| connects && ["help", "rejected"].contains(&kind(&step.message()));
    let received: Vec<&TranscriptStep> =
        steps.iter().filter(listens).filter(matters).filter(|step| !is_routine(step)).collect();
    let mut jobs: Vec<String> = received.iter().map(|step| listener(&received, step.channel)).collect();
    jobs.sort();
    jobs.dedup();
    // The writes of each connection, with their times in tenths of a second.
    let mut connections: Vec<(LoggedChannel, Vec<(u128, &str)>)> = Vec::new();
    let mut writes: Vec<&TranscriptStep> =
        steps.iter().filter(|step| step.event == TranscriptEvent::Sent && !listens(step)).collect();
    // Collapse repeated identical writes, keeping the first two and the last.
    let same = |a: &TranscriptStep, b: &TranscriptStep| a.text == b.text && a.channel.address == b.channel.address;
    for at in (2..writes.len().saturating_sub(1)).rev() {
        if writes[at - 2..=at + 1].iter().all(|other| same(other, writes[at])) {
            writes.remove(at);
        }
    }
    let mut clock = 0;
    let mut last = None;
    for step in writes.into_iter().take(MAX_WRITES) {
        clock += last.replace(step.at).map_or(0, |last| ((step.at - last).as_millis() / 100).max(3));
        match connections.iter_mut().find(|(channel, _)| *channel == step.channel) {
            Some((_, writes)) => writes.push((clock, &step.text)),
            None => connections.push((step.channel, vec![(clock, &step.text)])),
        }
    }
    if connections.is_empty() && jobs.is_empty() {
        return steps.iter().find(listens).map(|step| listener(&[], step.channel));
    }
    let sleep = |tenths| if tenths == 0 { String::new() } else { format!("sleep {}.{}; ", tenths / 10, tenths % 10) };
    for (channel, writes) in connections {
        let start = writes.first().map_or(0, |write| write.0);
        let mut input = String::new();
        let mut now = start;
        for (at, text) in writes {
            input += &format!("{}{}; ", sleep(at - now), printf(text));
            now = at;
        }
        let closed_locally =
            steps.iter().any(|step| step.channel == channel && step.event == TranscriptEvent::ClosedLocally);
        let idle = if closed_locally { (now - start) / 10 + 1 } else { (clock - start) / 10 + 2 };
        let stay = idle - (now - start) / 10;
        let flags = if channel.way == ChannelKind::UdpAsked { " -u" } else { "" };
        let ip = channel.address.ip();
        let port = channel.address.port();
        jobs.push(format!("( {}({input}sleep {stay}) | nc{flags} {ip} {port} & {})", sleep(start), kill_after(idle)));
    }
    Some(match jobs.as_slice() {
        [only] => only.clone(),
        _ => format!("( {}wait )", jobs.iter().map(|job| format!("{job} & ")).collect::<String>()),
    })
}
