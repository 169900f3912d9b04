//! Writes that the kernel cuts short, provoked by a limit on the length of files.
//!
//! This is a test binary of its own with a single test, because the limit holds for the whole
//! process.

use std::io;
use stria_base::CoreId;
use stria_runtime::{Backend, CoreConfig, OpenOptions, run};

/// Far above the length of any log that this test may print to: the limit holds for that file too.
const LIMIT_BYTES: u64 = 1 << 30;
/// The half of a buffer that fits.
const FIRST_BYTES: u64 = 8_192;

fn limit_file_length() {
    let limit = libc::rlimit { rlim_cur: LIMIT_BYTES, rlim_max: libc::RLIM_INFINITY };
    // SAFETY: the kernel reads one `rlimit`. The signal is ignored, so that a write beyond the
    // limit fails with EFBIG.
    unsafe {
        assert_eq!(libc::setrlimit(libc::RLIMIT_FSIZE, &limit), 0);
        libc::signal(libc::SIGXFSZ, libc::SIG_IGN);
    }
}

#[test]
fn a_short_write_is_completed_or_reports_its_error() {
    limit_file_length();
    for backend in [Backend::Auto, Backend::Epoll] {
        let path = std::env::temp_dir().join(format!("stria-short-{}", std::process::id()));
        let config = CoreConfig { backend, ..CoreConfig::new(CoreId(0)) };
        let outcome = run(config, async |core| {
            let options = OpenOptions { create: true, ..OpenOptions::default() };
            let file = core.open_file(&path, options).expect("opened");
            for linked in [false, true] {
                let mut buf = core.buf(16_384).expect("room");
                buf.fill(1);
                let (outcome, buf) = if linked {
                    file.write_at_and_flush(buf, LIMIT_BYTES - FIRST_BYTES).await
                } else {
                    file.write_at(buf, LIMIT_BYTES - FIRST_BYTES, false).await
                };
                let error = outcome.expect_err("the second half does not fit");
                assert_eq!(error.kind(), io::ErrorKind::FileTooLarge, "{error}");
                assert_eq!((buf.len(), file.len_bytes().expect("a file")), (16_384, LIMIT_BYTES));
            }
        });
        outcome.expect("the core runs");
        std::fs::remove_file(&path).expect("removed");
    }
}
