//! The two output streams of a process.

/// The stream to which a job printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Stream {
    /// Standard output. `stdout`.
    Out,
    /// Standard error. `stderr`.
    Err,
}

impl Stream {
    /// Every value, in the order of this enum.
    pub const ALL: [Stream; 2] = [Stream::Out, Stream::Err];

    /// The name used on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Stream::Out => "stdout",
            Stream::Err => "stderr",
        }
    }

    /// The value for a name on the wire.
    pub fn parse(text: &str) -> Option<Stream> {
        Stream::ALL.into_iter().find(|stream| stream.as_str() == text)
    }
}
