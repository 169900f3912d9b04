//! Third-party servers, for the tests that `tools/scripts/test-external-services.sh` runs.

use std::process::Command;

use stria_harness::{Process, free_address};

use crate::support::{client::*, server::must};

/// A server that is killed on drop.
pub struct ExternalServer {
    pub process: Process,
    pub port: u16,
}

impl ExternalServer {
    /// Runs a command line in which `PORT` stands for a free port.
    pub fn start(line: &str) -> Self {
        let address = must(free_address());
        let port = address.port();
        let line = line.replace("PORT", &port.to_string());
        let (program, arguments) = line.split_once(' ').expect("arguments");
        let mut process = must(Process::spawn(Command::new(program).args(arguments.split(' ')), None));
        must(process.wait_for_port(address));
        Self { process, port }
    }

    /// Sends an unsigned POST, and repeats it until the service is ready to accept it.
    pub fn post(&self, path: &str, headers: &[(&str, &str)], body: &str) -> Response {
        let request =
            headers.iter().fold(post(path, body), |request, (name, value)| request.with(name, value));
        wait_for("the server's consent", || {
            let (head, body) = request.unsigned_parts();
            let mut connection = Connection::open_to(self.port);
            connection.write(&[head, body].concat());
            Some(connection.response("POST")).filter(|response| response.status < 300)
        })
    }
}
