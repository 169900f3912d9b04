//! Log targets: a file with rotation, and standard output.
//!
//! The file contains only complete lines, even after the disk has been full. Runs on the log's
//! thread.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use stria_config::Rotation;

use super::writer::Target;

/// A file that lines are appended to.
pub struct LogFile {
    path: PathBuf,
    file: File,
    rotation: Rotation,
}

fn open(path: &Path) -> io::Result<File> {
    // Lines contain client addresses and object keys, so other local users must not read them.
    OpenOptions::new().append(true).create(true).mode(0o640).open(path)
}

impl LogFile {
    /// Opens the file, or makes it. A symbolic link is resolved once, so rotation leaves it alone.
    ///
    /// # Errors
    /// When it cannot be opened.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let file = open(path)?;
        // A link to a pipe, such as `/dev/stdout`, cannot be resolved.
        let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        Ok(Self { path, file, rotation })
    }

    fn older(&self, nth: u32) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(format!(".{nth}"));
        name.into()
    }

    /// Rotates the file and its predecessors, deleting the oldest.
    fn rotate(&mut self) -> io::Result<()> {
        for nth in (1..self.rotation.kept).rev() {
            match fs::rename(self.older(nth), self.older(nth + 1)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        match self.rotation.kept {
            0 => fs::remove_file(&self.path)?,
            _ => fs::rename(&self.path, self.older(1))?,
        }
        self.reopen()
    }
}

impl Target for LogFile {
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        // Another program may have truncated the file, so read its length each time.
        let mut length = self.file.metadata()?.len();
        let is_long = |max: u64| length > 0 && length + lines.len() as u64 > max;
        if self.rotation.bytes_max.is_some_and(is_long) {
            if let Err(error) = self.rotate() {
                let path = self.path.display();
                tracing::error!("cannot rotate {path}: {error}; it keeps growing until a restart");
                self.rotation.bytes_max = None;
            }
            length = self.file.metadata()?.len();
        }
        let written = self.file.write_all(lines);
        if written.is_err() {
            // Remove a partial write, or the next batch would continue in the middle of a line.
            let _ = self.file.set_len(length);
        }
        written
    }

    fn reopen(&mut self) -> io::Result<()> {
        self.file = open(&self.path)?;
        Ok(())
    }
}

/// Standard output as a log.
pub struct Output;

impl Target for Output {
    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        let mut output = io::stdout().lock();
        output.write_all(lines)?;
        output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_keeps_a_symbolic_link() {
        let home = tempfile::tempdir().expect("a folder");
        let link = home.path().join("link");
        std::os::unix::fs::symlink("log", &link).expect("linked");
        let mut log = LogFile::open(&link, Rotation { bytes_max: Some(2), kept: 1 }).expect("opened");
        ["one\n", "two\n"].iter().for_each(|line| log.write(line.as_bytes()).expect("written"));
        assert!(link.is_symlink() && home.path().join("log.1").exists());
        assert_eq!(fs::read_to_string(&link).expect("readable"), "two\n");
    }

    #[test]
    fn a_long_file_is_moved_aside_and_the_oldest_goes() {
        let home = tempfile::tempdir().expect("a folder");
        let path = home.path().join("log");
        let read = |name: &str| fs::read_to_string(home.path().join(name)).ok();
        let mut log = LogFile::open(&path, Rotation { bytes_max: Some(10), kept: 2 }).expect("opened");
        for line in ["one\n", "two\n", "three\n", "a line longer than a file\n", "five\n"] {
            log.write(line.as_bytes()).expect("written");
        }
        assert_eq!(read("log").as_deref(), Some("five\n"));
        assert_eq!(read("log.1").as_deref(), Some("a line longer than a file\n"));
        assert_eq!((read("log.2").as_deref(), read("log.3")), (Some("three\n"), None));
        fs::rename(&path, home.path().join("moved")).expect("moved");
        log.write(b"x\n").expect("written");
        log.reopen().expect("opened again");
        log.write(b"y\n").expect("written");
        assert_eq!((read("moved").as_deref(), read("log").as_deref()), (Some("five\nx\n"), Some("y\n")));
        let mut log = LogFile::open(&path, Rotation { bytes_max: Some(2), kept: 0 }).expect("opened");
        log.write(b"z\n").expect("written");
        assert_eq!(
            (read("log").as_deref(), read("log.1").as_deref()),
            (Some("z\n"), Some("a line longer than a file\n"))
        );
    }
}
