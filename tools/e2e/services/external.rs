//! Third-party servers, for the tests that `tools/scripts/test-external-services.sh` runs.

use std::{
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use crate::support::{client::*, server::Ports};

/// A server that is killed on drop.
pub struct ExternalServer {
    pub process: Child,
    pub port: u16,
}

impl ExternalServer {
    /// Runs a command line in which `PORT` stands for a free port.
    pub fn start(line: &str) -> Self {
        let port = Ports::free().s3;
        let line = line.replace("PORT", &port.to_string());
        let (program, arguments) = line.split_once(' ').expect("arguments");
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).stdout(Stdio::null()).stderr(Stdio::null());
        let service = Self { process: command.spawn().expect("the program is installed"), port };
        wait_for("the server", || TcpStream::connect(("127.0.0.1", port)).ok());
        service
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

impl Drop for ExternalServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
