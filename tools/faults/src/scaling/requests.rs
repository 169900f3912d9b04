//! Sends the requests of the table to one server, and expands their variables.

use std::{collections::BTreeMap, io, thread};

use stria_harness::{
    Connection, Payload, Request, Response,
    form::{BOUNDARY, Form},
    iam::iam,
    minio_admin::zip_archive,
    server::Ports,
    store::document,
};

use super::{
    poll,
    table::{Amount, RequestStep},
};

/// A client with persistent connections, so that the same core serves all rounds of a probe.
pub struct TableClient {
    ports: Ports,
    connections: BTreeMap<u16, Connection>,
    variables: BTreeMap<&'static str, String>,
}

impl TableClient {
    pub fn new(ports: Ports) -> Self {
        Self { ports, connections: BTreeMap::new(), variables: BTreeMap::new() }
    }

    /// Sets a variable, whose name includes its braces.
    pub fn set(&mut self, name: &'static str, value: impl ToString) {
        self.variables.insert(name, value.to_string());
    }

    pub fn expand(&self, text: &str) -> String {
        let used = self.variables.iter().filter(|(name, _)| text.contains(**name));
        used.fold(text.to_owned(), |text, (name, value)| text.replace(*name, value))
    }

    pub fn amount(&self, amount: &Amount) -> io::Result<u64> {
        match amount {
            Amount::Fixed(number) => Ok(*number),
            Amount::Variable(text) => self.expand(text).parse().map_err(io::Error::other),
        }
    }

    pub fn disconnect(&mut self) {
        self.connections.clear();
    }

    /// Sends all requests of a step.
    ///
    /// # Errors
    /// If a response is not the expected one.
    pub fn send(&mut self, step: &RequestStep) -> io::Result<()> {
        let Some(times) = &step.times else { return self.send_one(step) };
        let times = self.amount(times)?;
        let connections = step.connections.unwrap_or(1);
        thread::scope(|scope| {
            let senders = Vec::from_iter((0..connections as u64).map(|first| {
                let mut client = Self { variables: self.variables.clone(), ..Self::new(self.ports) };
                scope.spawn(move || {
                    (first..times).step_by(connections).try_for_each(|index| {
                        if step.connections.is_none() {
                            client.disconnect();
                        }
                        client.set("{i}", format!("{index:07}"));
                        client.send_one(step)
                    })
                })
            }));
            senders.into_iter().try_for_each(|sender| sender.join().expect("the server responds"))
        })
    }

    /// Sends one request. Like an SDK, it repeats it after 503, which a busy machine can cause.
    fn send_one(&mut self, step: &RequestStep) -> io::Result<()> {
        let mut was_unavailable = false;
        let response = poll(&step.send, || {
            let (port, request) = self.build(step)?;
            let response = self.exchange(port, &request, step.form_key.is_some());
            was_unavailable |= response.as_ref().is_some_and(|response| response.status == 503);
            Ok(response.filter(|response| response.status != 503))
        })?;
        // A change may have taken effect in spite of the 503.
        let is_duplicate = was_unavailable && !step.poll && matches!(response.status, 404 | 409);
        let has_status = step.status.map_or(response.status / 100 == 2, |status| status == response.status);
        let has_text = |text: &String| response.text().replace(' ', "").contains(text.as_str());
        let is_expected = has_status && step.contains.iter().all(has_text);
        if !is_expected && !is_duplicate {
            let text = response.text();
            return Err(io::Error::other(format!(
                "{}: unexpected {} {text:.400}",
                step.send, response.status
            )));
        }
        self.remember_ids(&response);
        Ok(())
    }

    fn exchange(&mut self, port: u16, request: &Request, is_form: bool) -> Option<Response> {
        let mut connection = self.connections.remove(&port).unwrap_or_else(|| Connection::open_to(port));
        // The signature of a form is in its body.
        let (mut bytes, body) = if is_form { request.unsigned_parts() } else { request.parts() };
        bytes.extend(body);
        connection.write(&bytes);
        let response = connection.try_response(request.method)?;
        if response.header("connection") != Some("close") {
            self.connections.insert(port, connection);
        }
        Some(response)
    }

    fn remember_ids(&mut self, response: &Response) {
        for (variable, header) in [("{etag}", "etag"), ("{version}", "x-amz-version-id")] {
            self.variables.extend(response.header(header).map(|value| (variable, value.to_owned())));
        }
        // Longer responses are listings and objects.
        if (1..2048).contains(&response.body.len()) {
            for (variable, name) in [("{upload}", "UploadId"), ("{account}", "Account")] {
                self.variables.extend(response.element(name).map(|value| (variable, value)));
            }
        }
    }

    /// Returns the request of a step, and the port to which it goes.
    fn build(&self, step: &RequestStep) -> io::Result<(u16, Request)> {
        let line = self.expand(&step.send);
        let s3_port: u16 = if step.to_remote {
            self.expand("{remote-port}").parse().map_err(io::Error::other)?
        } else {
            self.ports.s3
        };
        if let Some(form) = line.strip_prefix("IAM ") {
            return Ok((s3_port, iam(&format!("Action={form}"))));
        }
        let for_admin = line.strip_prefix("ADMIN ");
        let (method, target) = for_admin.unwrap_or(&line).split_once(' ').unwrap_or_default();
        let method = ["GET", "HEAD", "PUT", "POST", "DELETE"].into_iter().find(|known| *known == method);
        let method = method.ok_or_else(|| io::Error::other(format!("unknown step '{line}'")))?;
        let mut request = stria_harness::request(method, target);
        if let Some(kib) = &step.body_kib {
            request = request.body(vec![b'x'; self.amount(kib)? as usize * 1024]).payload(Payload::Unsigned);
        } else if let Some(key) = &step.form_key {
            let form = Form::signed(target, key, "").file(self.expand(&step.body));
            let content_type = format!("multipart/form-data; boundary={BOUNDARY}");
            request = request.body(form.bytes()).with("content-type", &content_type);
        } else if let Some(name) = &step.zip_entry {
            request = request.body(zip_archive(name, self.expand(&step.body).as_bytes()));
        } else if !step.body.is_empty() {
            request = Request { method, ..document(target, &self.expand(&step.body)) };
        }
        request.headers.extend(step.headers.iter().map(|(name, value)| (name.clone(), self.expand(value))));
        Ok(if for_admin.is_some() { (self.ports.admin, request.for_admin()) } else { (s3_port, request) })
    }
}
