//! Requests to IAM and STS, access keys and policy documents.

use serde_json::{Value, json};

use crate::{Request, Response, post};

/// A request to IAM or STS with these parameters.
pub fn iam(form: &str) -> Request {
    let kind = "application/x-www-form-urlencoded; charset=utf-8";
    let mut request = post("/", form).with("content-type", kind);
    request.signer.service = "iam";
    request
}

/// An access key with its secret. Both live as long as the tests, because requests borrow them.
#[derive(Clone, Copy)]
pub struct Key(pub &'static str, pub &'static str);

impl Key {
    /// Makes an access key for a user.
    pub fn of(port: u16, user: &str) -> Self {
        let made = iam(&format!("Action=CreateAccessKey&UserName={user}")).send_to(port).expect(200);
        key_in(&made)
    }

    pub fn send(self, port: u16, request: Request) -> Response {
        request.by(self.0, self.1).send_to(port)
    }
}

pub fn do_all(port: u16, forms: &[&str]) {
    for form in forms {
        iam(form).send_to(port).expect(200);
    }
}

pub fn key_in(response: &Response) -> Key {
    let part = |name| &*response.element(name).expect("the response has it").leak();
    Key(part("AccessKeyId"), part("SecretAccessKey"))
}

/// Creates a user whose policy allows `actions`, through `send`.
pub fn user(send: &dyn Fn(Request) -> Response, name: &str, actions: &str) -> Key {
    let policy = allowing(actions, r#"["*"]"#);
    let call = |action: &str| send(iam(&format!("Action={action}&UserName={name}"))).expect(200);
    call("CreateUser");
    call(&format!("PutUserPolicy&PolicyName=p&PolicyDocument={policy}"));
    key_in(&call("CreateAccessKey"))
}

pub fn account(port: u16) -> String {
    iam("Action=GetCallerIdentity").send_to(port).expect(200).element("Account").expect("an account")
}

pub fn escaped(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

/// The percent-encoded trust policy that lets `principal`, in JSON, do `action`, under conditions
/// in JSON.
pub fn trusting(principal: &str, action: &str, conditions: &str) -> String {
    escaped(&format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Principal":{principal},"Action":"{action}","Condition":{conditions}}}]}}"#
    ))
}

/// The percent-encoded document of a policy that allows `actions` on `resources`, both lists in
/// JSON.
pub fn allowing(actions: &str, resources: &str) -> String {
    let text = format!(
        r#"{{"Version":"2012-10-17","Statement":[{{"Effect":"Allow","Action":{actions},"Resource":{resources}}}]}}"#
    );
    escaped(&text)
}

pub fn document(statements: Value) -> String {
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

pub fn statement(effect: &str, action: &str, resource: &str) -> Value {
    json!({ "Effect": effect, "Action": action, "Resource": resource })
}

/// Percent-encodes a value for a form.
pub fn encoded(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'*' | b':' | b',' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

pub fn create_ann(port: u16) -> Key {
    do_all(port, &["Action=CreateUser&UserName=ann"]);
    Key::of(port, "ann")
}
