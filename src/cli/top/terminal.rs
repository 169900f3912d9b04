//! A terminal that shows whole screens of text and reports single keys, with ANSI sequences.
//!
//! The terminal is restored when the value is dropped, and before a panic prints its message.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Write},
    os::fd::AsFd,
    panic,
};

use rustix::termios::{OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr};

/// Switches to the alternate screen, hides the cursor, and turns line wrapping off.
const ENTER: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Undoes [`ENTER`].
const LEAVE: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
const ERASE_LINE: &str = "\x1b[2K";

/// An area, in characters.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct ScreenSize {
    pub width: usize,
    pub height: usize,
}

/// The terminal of this process, in raw mode.
pub struct Terminal {
    keyboard: File,
    original: Termios,
    /// The size for which `lines` were drawn.
    size: ScreenSize,
    /// The lines that are on the screen.
    lines: Vec<String>,
}

impl Terminal {
    pub fn open() -> io::Result<Self> {
        let keyboard = match io::stdin().is_terminal() {
            true => File::from(io::stdin().as_fd().try_clone_to_owned()?),
            false => File::open("/dev/tty")?,
        };
        let original = tcgetattr(&keyboard)?;
        restore_on_panic(keyboard.try_clone()?, original.clone());
        let mut raw = original.clone();
        raw.make_raw();
        // A read returns after the first key, or after a tenth of a second without one.
        raw.special_codes[SpecialCodeIndex::VMIN] = 0;
        raw.special_codes[SpecialCodeIndex::VTIME] = 1;
        tcsetattr(&keyboard, OptionalActions::Now, &raw)?;
        let terminal = Self { keyboard, original, size: ScreenSize::default(), lines: Vec::new() };
        send(ENTER)?;
        Ok(terminal)
    }

    /// Shows the lines that `render` returns, which must be one for each line of the screen. Only
    /// changes are written, so that the screen does not flicker.
    pub fn draw(&mut self, render: impl FnOnce(ScreenSize) -> Vec<String>) -> io::Result<()> {
        let window = tcgetwinsize(io::stdout())?;
        let size = match (window.ws_col, window.ws_row) {
            // A serial console does not know its size.
            (0, _) | (_, 0) => ScreenSize { width: 80, height: 24 },
            (width, height) => ScreenSize { width: width.into(), height: height.into() },
        };
        let lines = render(size);
        let mut changes = String::new();
        for (index, line) in lines.iter().enumerate() {
            if size != self.size || self.lines.get(index) != Some(line) {
                changes += &format!("\x1b[{};1H{ERASE_LINE}{line}", index + 1);
            }
        }
        self.size = size;
        self.lines = lines;
        send(&changes)
    }

    /// Returns what has been typed, after waiting for up to a tenth of a second.
    pub fn read_keys(&mut self) -> io::Result<Vec<u8>> {
        let mut keys = [0; 4096];
        match self.keyboard.read(&mut keys) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Vec::new()),
            count => Ok(keys[..count?].to_vec()),
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        restore(&self.keyboard, &self.original);
    }
}

/// A panic aborts a release build, which then drops nothing.
fn restore_on_panic(keyboard: File, original: Termios) {
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        restore(&keyboard, &original);
        report(info);
    }));
}

/// Ignores errors, which mean that the terminal is gone.
fn restore(keyboard: &File, original: &Termios) {
    let _ = send(LEAVE);
    let _ = tcsetattr(keyboard, OptionalActions::Now, original);
}

fn send(text: &str) -> io::Result<()> {
    let mut screen = io::stdout().lock();
    screen.write_all(text.as_bytes())?;
    screen.flush()
}

pub fn bold(text: &str) -> String {
    format!("\x1b[1m{text}\x1b[0m")
}

pub fn dim(text: &str) -> String {
    format!("\x1b[2m{text}\x1b[0m")
}
