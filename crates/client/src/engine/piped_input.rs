//! Finds out whether the user has piped or redirected something to this process, without reading it or waiting for it.
//!
//! That input cannot be sent unasked: it may belong to a `while read` loop around this command, or never end. So the
//! worker is told of it, and fails a command that reads its standard input.

/// Whether reading standard input might yield data that was not typed. That includes a pipe that is still empty.
#[cfg(unix)]
pub fn has_piped_input() -> bool {
    use std::os::fd::AsFd;

    std::io::stdin().as_fd().try_clone_to_owned().and_then(|input| may_have_data(&input.into())).unwrap_or(false)
}

#[cfg(not(unix))]
pub fn has_piped_input() -> bool {
    false
}

/// Whether standard input is a file of which nothing has been read, so that it does not feed a `while read` loop.
pub fn is_unread_file() -> bool {
    #[cfg(unix)]
    if let Ok(mut input) = std::os::fd::AsFd::as_fd(&std::io::stdin()).try_clone_to_owned().map(std::fs::File::from) {
        return input.metadata().is_ok_and(|found| found.is_file() && found.len() > 0)
            && std::io::Seek::stream_position(&mut input).is_ok_and(|position| position == 0);
    }
    false
}

#[cfg(unix)]
fn may_have_data(mut input: &std::fs::File) -> std::io::Result<bool> {
    use std::io::{IsTerminal, Seek};
    use std::os::unix::fs::{FileTypeExt, MetadataExt};

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let found = input.metadata()?;
    if found.is_file() {
        return Ok(input.stream_position()? < found.len());
    }
    if found.file_type().is_char_device() {
        return Ok(!input.is_terminal() && found.rdev() != std::fs::metadata("/dev/null")?.rdev());
    }
    let is_ready = poll(&mut [PollFd::new(input, PollFlags::IN)], Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))? > 0;
    // A pipe or socket that is ready but has no bytes has ended.
    Ok(!is_ready || rustix::io::ioctl_fionread(input)? > 0)
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs::File;
    use std::io::{Read, Seek, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn a_stream_may_have_data_until_it_has_ended_and_none_is_consumed() {
        let (reader, mut writer) = UnixStream::pair().unwrap();
        let mut reader = File::from(OwnedFd::from(reader));
        assert!(may_have_data(&reader).unwrap());
        writer.write_all(b"a").unwrap();
        writer.shutdown(std::net::Shutdown::Write).unwrap();
        assert!(may_have_data(&reader).unwrap());
        reader.read_exact(&mut [0]).unwrap();
        assert!(!may_have_data(&reader).unwrap());
    }

    #[test]
    fn a_file_has_data_before_its_end_and_the_null_device_has_none() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"a").unwrap();
        assert!(!may_have_data(&file).unwrap());
        file.rewind().unwrap();
        assert!(may_have_data(&file).unwrap());
        let devices = ["/dev/null", "/dev/zero"].map(|path| may_have_data(&File::open(path).unwrap()).unwrap());
        assert_eq!(devices, [false, true]);
    }
}
