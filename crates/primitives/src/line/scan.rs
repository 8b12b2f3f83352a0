//! Finds the end of each message in input that is not simply one object per line, and skips what belongs to no message.
//!
//! A message is one object. It may span several lines, and the next one may follow without a newline. The scan skips a
//! UTF-8 byte order mark, NULs, and a length before an object, in digits or in binary (`DataOutputStream.writeUTF`,
//! `struct.pack`).
//!
//! An array is kept together like an object, so that it is refused once and not line by line. Input that cannot be JSON
//! ends with its line. The lines after it are dropped if they can only be the rest of it.
//!
//! The scan looks only at brackets, strings and the first byte of each line. The parser decides whether an object is
//! well-formed.

use std::time::Duration;

use super::is_blank;
use crate::limits::{OBJECT_PAUSE, SILENCE_ENDS_LINE};

/// What to do with the next byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The byte belongs to the current line.
    Take,
    /// Neither the byte nor anything before it belongs to a line.
    Drop,
    /// The byte begins a line. What came before it belongs to no line.
    Anew,
    /// The line has ended before the byte, which may begin the next line.
    EndBefore,
    /// The byte ends the line, but is not part of it.
    EndAfter,
}

/// The state of the scan: what has come of the current line.
// Every connection has one, so it takes only eight bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Scan {
    state: State,
    /// How many brackets are open. In `State::Mark` and `State::Length`, how many bytes have come.
    depth: u8,
    /// The last byte outside strings that is not blank.
    last: u8,
    /// Where the next byte stands: on the same line as `last`, or on a later one.
    place: Place,
    extent: Extent,
    kind: Kind,
    /// One bit for each open bracket, set if it is that of an array. The lowest bit is for the innermost bracket.
    arrays: u16,
}

/// What is special about the current object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Plain,
    /// Its first key is in lower case, as in the envelopes that programs write. If it breaks off after a colon, an
    /// object at the beginning of the next line is the next message.
    Envelope,
    /// More brackets have been open than `arrays` has bits, so `arrays` can no longer be used.
    Deep,
}

/// What is known about the newlines in the current line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Extent {
    /// The next newline probably ends the line.
    Usual,
    /// The text up to the next newline is known not to be JSON as a whole.
    Closely,
    /// A newline has come inside the brackets.
    Lines,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Nothing has come yet.
    Start,
    /// The first bytes of a byte order mark.
    Mark,
    /// Digits, which may be the length of an object that follows.
    Digits,
    /// One other byte, which may be the first of a binary length.
    Odd,
    /// Bytes that may be a binary length.
    Length,
    /// A `{` after a binary length. It may still be the last byte of that length.
    Brace,
    /// Inside brackets, but outside strings.
    Inside,
    /// Inside a string.
    Text,
    /// Inside a string, after a backslash.
    Escape,
    /// All brackets are closed.
    Complete,
    /// The line has brackets, but is not JSON.
    Broken,
    /// The line has no brackets, or has other text after them.
    Other,
    /// At the beginning of a line that may be the rest of refused input.
    Rest,
    /// Within a line that is the rest of refused input.
    RestLine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// On the same line.
    Line,
    /// At the beginning of a later line.
    Begin,
    /// On a later line, after blanks.
    Indented,
}

/// Most bytes of a binary length.
const LENGTH_BYTES: u8 = 8;

/// Most brackets that may be open. The parser accepts 128.
const MAX_DEPTH: u8 = 200;

impl Scan {
    pub(super) const START: Scan = Scan {
        state: State::Start,
        depth: 0,
        last: 0,
        place: Place::Line,
        extent: Extent::Usual,
        kind: Kind::Plain,
        arrays: 0,
    };

    /// Like [`Scan::START`], for text that is known not to be JSON as a whole up to the next newline.
    pub(super) const CLOSELY: Scan = Scan { extent: Extent::Closely, ..Scan::START };

    /// Whether no byte has come, and nothing is known about the next newline.
    #[inline]
    pub(super) fn is_fresh(&self) -> bool {
        self.state == State::Start && self.extent == Extent::Usual
    }

    /// Whether the next newline is likely to end a usual line.
    #[inline]
    pub(super) fn may_be_usual(&self) -> bool {
        let is_usual =
            matches!(self.state, State::Start | State::Inside | State::Text | State::Escape | State::Complete);
        is_usual && self.extent == Extent::Usual
    }

    /// How long a silence ends the current line. `None` if the line still waits for its rest.
    pub(super) fn patience(&self) -> Option<Duration> {
        match self.state {
            State::Start => None,
            State::Brace | State::Inside | State::Text | State::Escape => {
                (self.extent == Extent::Lines).then_some(OBJECT_PAUSE)
            }
            State::Complete | State::Broken | State::Odd | State::Other => Some(SILENCE_ENDS_LINE),
            State::Mark | State::Digits | State::Length | State::Rest | State::RestLine => Some(OBJECT_PAUSE),
        }
    }

    /// Ends the current text, because of a silence or the end of the stream. Returns whether the text is a line.
    pub(super) fn end(&mut self) -> bool {
        let ended = std::mem::replace(self, Scan::START);
        match ended.state {
            State::Complete => true,
            State::Start | State::Rest | State::RestLine | State::Mark => false,
            State::Length if ended.last == 0 => false,
            _ => {
                self.state = State::Rest;
                true
            }
        }
    }

    /// Takes the next byte, and returns what to do with it.
    pub(super) fn step(&mut self, byte: u8) -> Step {
        match self.state {
            State::Start => self.start(byte),
            State::Mark => match (self.depth, byte) {
                (1, 0xbb) => self.go(State::Mark, 2),
                (2, 0xbf) => self.restart(Step::Drop),
                _ => self.other(byte),
            },
            State::Digits => match byte {
                b'0'..=b'9' | b' ' | b'\t' | b'\r' | b':' => Step::Take,
                b'{' => self.begin(byte, State::Inside),
                0 => self.visible_length(),
                _ => self.other(byte),
            },
            State::Odd if byte == 0 => self.visible_length(),
            State::Odd | State::Other => self.other(byte),
            State::Length => self.length(byte),
            State::Brace if byte == b'{' => Step::Anew,
            State::Brace => {
                self.state = State::Inside;
                self.inside(byte)
            }
            State::Inside => self.inside(byte),
            State::Text | State::Escape if byte == b'\n' => self.broken(byte),
            State::Text => {
                if std::mem::replace(&mut self.last, b'"') == b'{' && self.depth == 1 && byte.is_ascii_lowercase() {
                    self.kind = Kind::Envelope;
                }
                match byte {
                    b'"' => self.state = State::Inside,
                    b'\\' => self.state = State::Escape,
                    _ => {}
                }
                Step::Take
            }
            State::Escape => {
                self.state = State::Text;
                Step::Take
            }
            State::Complete => match byte {
                b'\n' => self.restart(Step::EndAfter),
                byte if is_blank(byte) => Step::Take,
                // Another object follows, or something that may stand before one.
                b'{' | b'0'..=b'9' | 0..0x20 | 0xef => {
                    *self = Scan { extent: self.extent, ..Scan::START };
                    Step::EndBefore
                }
                _ => self.other(byte),
            },
            State::Broken => self.broken(byte),
            State::Rest => match byte {
                b'\n' | b'\r' | 0 => Step::Drop,
                b'{' | b'[' | 0xef => {
                    *self = Scan::START;
                    self.start(byte)
                }
                _ => {
                    self.state = State::RestLine;
                    Step::Drop
                }
            },
            State::RestLine => {
                if byte == b'\n' {
                    self.state = State::Rest;
                }
                Step::Drop
            }
        }
    }

    fn go(&mut self, state: State, depth: u8) -> Step {
        self.state = state;
        self.depth = depth;
        Step::Take
    }

    /// Treats what has come as the beginning of a binary length, although it begins with a visible character.
    fn visible_length(&mut self) -> Step {
        self.last = b'0';
        self.go(State::Length, 2)
    }

    fn restart(&mut self, step: Step) -> Step {
        *self = Scan::START;
        step
    }

    fn start(&mut self, byte: u8) -> Step {
        match byte {
            b'\n' => self.restart(Step::Drop),
            byte if is_blank(byte) => Step::Drop,
            b'{' | b'[' => self.begin(byte, State::Inside),
            0xef => self.go(State::Mark, 1),
            // TLS begins with one of these bytes.
            0x15 | 0x16 => self.go(State::Other, 0),
            0..0x20 => self.go(State::Length, 1),
            b'0'..=b'9' => self.go(State::Digits, 0),
            // UTF-8 never has these bytes, but UTF-16 begins with them. So all that follows is no UTF-8 either.
            0xfe | 0xff => self.go(State::Broken, 1),
            _ => self.go(State::Odd, 0),
        }
    }

    /// Takes the first bracket of a line.
    fn begin(&mut self, bracket: u8, state: State) -> Step {
        *self = Scan { state, extent: self.extent, ..Scan::START };
        self.open(bracket);
        Step::Anew
    }

    fn open(&mut self, bracket: u8) {
        self.depth += 1;
        if u32::from(self.depth) > u16::BITS {
            self.kind = Kind::Deep;
        }
        self.arrays = self.arrays << 1 | u16::from(bracket == b'[');
        self.last = bracket;
    }

    /// Takes a byte of what may be a binary length. `last` is 0 until one of the bytes looks like a visible character.
    fn length(&mut self, byte: u8) -> Step {
        match byte {
            b'{' => return self.begin(byte, State::Brace),
            b'\n' if self.last == 0 => return self.restart(Step::Drop),
            _ if byte == b'\n' || self.depth == LENGTH_BYTES => return self.other(byte),
            0..0x20 => {}
            _ => self.last = byte,
        }
        self.depth += 1;
        Step::Take
    }

    fn inside(&mut self, byte: u8) -> Step {
        if byte == b'\n' {
            self.place = Place::Begin;
            self.extent = Extent::Lines;
            return Step::Take;
        }
        if is_blank(byte) {
            if self.place == Place::Begin && byte != b'\r' {
                self.place = Place::Indented;
            }
            return Step::Take;
        }
        let place = std::mem::replace(&mut self.place, Place::Line);
        let breaks_off = (self.kind, self.last, place, byte) == (Kind::Envelope, b':', Place::Begin, b'{');
        if breaks_off || (place != Place::Line && !self.goes_on_with(byte)) {
            // The brackets before were never closed, and this byte begins the next message.
            if place == Place::Begin && matches!(byte, b'{' | b'[') {
                return self.restart(Step::EndBefore);
            }
            return self.broken(byte);
        }
        match byte {
            b'"' => self.state = State::Text,
            b'{' | b'[' if self.depth < MAX_DEPTH => self.open(byte),
            b'}' | b']' if self.kind == Kind::Deep || (self.arrays & 1 == 1) == (byte == b']') => {
                self.depth -= 1;
                self.arrays >>= 1;
                self.last = byte;
                if self.depth == 0 {
                    self.state = State::Complete;
                }
            }
            b',' | b':' | b'0'..=b'9' | b'-' | b'+' | b'.' | b'a'..=b'z' | b'E' => self.last = byte,
            _ => return self.broken(byte),
        }
        Step::Take
    }

    /// Whether `byte` can follow `last` at the beginning of a new line, while brackets are open.
    fn goes_on_with(&self, byte: u8) -> bool {
        let is_value = matches!(byte, b'"' | b'{' | b'[' | b'-' | b'0'..=b'9' | b't' | b'f' | b'n');
        match self.last {
            b'{' => matches!(byte, b'"' | b'}'),
            b'[' => is_value || byte == b']',
            b',' if self.kind != Kind::Deep && self.arrays & 1 == 0 => byte == b'"',
            b',' | b':' => is_value,
            _ => matches!(byte, b',' | b':' | b'}' | b']'),
        }
    }

    /// Takes a byte of a line that has brackets but is not JSON. The line ends at its newline.
    ///
    /// If brackets are still open there, the following lines may be the rest of it.
    fn broken(&mut self, byte: u8) -> Step {
        self.state = State::Broken;
        match byte {
            b'\n' => {
                let state = if self.depth > 0 { State::Rest } else { State::Start };
                *self = Scan { state, ..Scan::START };
                return Step::EndAfter;
            }
            b'{' | b'[' => self.depth = self.depth.saturating_add(1),
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        Step::Take
    }

    fn other(&mut self, byte: u8) -> Step {
        self.state = State::Other;
        if byte == b'\n' { self.restart(Step::EndAfter) } else { Step::Take }
    }
}
