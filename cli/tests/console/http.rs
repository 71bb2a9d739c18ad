//! A running console, and a browser without JavaScript.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, ChildStdout, Command, Stdio};

use crate::node::{Node, PATIENCE};

const URL_ENCODED: &str = "application/x-www-form-urlencoded";

/// A console on a free port, with a browser that is signed in.
pub struct Console {
    process: Child,
    links: BufReader<ChildStdout>,
    /// Host and port.
    pub address: String,
    /// The path of the link that has signed the browser in.
    pub used_link: String,
    /// The path below which the pages lie, with a slash at its end.
    pub root: String,
    /// Name and value of the cookie.
    pub cookie: String,
}

impl Console {
    /// Starts a console with these options.
    pub fn start(node: &Node, options: &[&str]) -> Self {
        Self::of(node.command("unibusctl").arg("console").args(options))
    }

    /// Starts a command that runs a console.
    pub fn of(command: &mut Command) -> Self {
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap();
        let links = BufReader::new(process.stdout.take().unwrap());
        let [address, used_link, root, cookie] = Default::default();
        let mut console = Self { process, links, address, used_link, root, cookie };

        console.used_link = console.next_link();
        let answer = console.request("GET", &console.used_link, &[("host", &console.address)], b"");
        let mut parts = answer.header("set-cookie").split("; ");
        console.cookie = parts.next().unwrap().into();
        console.root = format!("{}/", parts.find_map(|part| part.strip_prefix("Path=")).unwrap());
        console
    }

    /// The path of the next link that the console prints.
    pub fn next_link(&mut self) -> String {
        let mut line = String::new();
        self.links.read_line(&mut line).unwrap();
        let (address, path) = line.trim().strip_prefix("http://").and_then(|rest| rest.split_once('/')).expect(&line);
        self.address = address.into();
        format!("/{path}")
    }

    /// Sends a request with exactly these headers. With HTTP/1.0, the answer ends with the connection.
    fn open(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let headers: String = headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let head = format!("{method} {path} HTTP/1.0\r\n{headers}content-length: {}\r\n\r\n", body.len());
        stream.write_all(&[head.as_bytes(), body].concat()).unwrap();
        BufReader::new(stream)
    }

    /// Sends a request with exactly these headers, and reads the whole answer.
    pub fn request(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
        Answer::read(self.open(method, path, headers, body))
    }

    /// Requests a link of a page, with further headers, and returns the answer as it arrives.
    pub fn stream(&self, link: &str, more: &[(&str, &str)]) -> BufReader<TcpStream> {
        let headers = [&[("host", &*self.address), ("cookie", &self.cookie)], more].concat();
        self.open("GET", &format!("{}{link}", self.root), &headers, b"")
    }

    /// Requests a link of a page, such as `rooms?filter=a`.
    pub fn get(&self, link: &str) -> Answer {
        Answer::read(self.stream(link, &[]))
    }

    /// The HTML of a page that must exist.
    #[track_caller]
    pub fn page(&self, link: &str) -> String {
        self.get(link).expect(200)
    }

    /// The form of an action as a page offers it: on the page itself, or behind the first button that leads to it.
    #[track_caller]
    pub fn form(&self, page: &str, action: &str) -> Form {
        let html = self.page(page);
        if html.contains(&format!("action=\"do/{action}\"")) {
            return Form::of(&html, action);
        }
        let query = between(&html, &format!("href=\"do/{action}?"), "\"").unwrap_or_else(|| panic!("{action}: {html}"));
        Form::of(&self.page(&format!("do/{action}?{}", unescape(query))), action)
    }

    /// Submits a form with these further values, and follows the redirect.
    pub fn submit(&self, form: &Form, values: &[(&str, &str)]) -> Answer {
        self.follow(self.post(form, URL_ENCODED, form.encode(values).as_bytes()))
    }

    /// Submits a form with these further values, and returns the link to which the console redirects.
    pub fn submit_without_following(&self, form: &Form, values: &[(&str, &str)]) -> String {
        self.location(&self.post(form, URL_ENCODED, form.encode(values).as_bytes())).into()
    }

    /// Submits a form with a file, which is given by its field, its name and its content.
    pub fn upload(&self, form: &Form, values: &[(&str, &str)], (field, name, content): (&str, &str, &[u8])) -> Answer {
        let head = |field: &str| format!("--boundary\r\ncontent-disposition: form-data; name=\"{field}\"");
        let texts: String =
            form.with(values).map(|(field, text)| format!("{}\r\n\r\n{text}\r\n", head(field))).collect();
        let before = format!("{texts}{}; filename=\"{name}\"\r\n\r\n", head(field));
        let body = [before.as_bytes(), content, b"\r\n--boundary--\r\n"].concat();
        self.follow(self.post(form, "multipart/form-data; boundary=boundary", &body))
    }

    fn post(&self, form: &Form, content_type: &str, body: &[u8]) -> Answer {
        let origin = format!("http://{}", self.address);
        let headers =
            [("host", &*self.address), ("cookie", &self.cookie), ("origin", &origin), ("content-type", content_type)];
        self.request("POST", &format!("{}do/{}", self.root, form.action), &headers, body)
    }

    fn follow(&self, answer: Answer) -> Answer {
        if answer.status == 303 { self.get(self.location(&answer)) } else { answer }
    }

    fn location<'a>(&self, redirect: &'a Answer) -> &'a str {
        redirect.header("location").strip_prefix(&self.root).unwrap()
    }

    /// Runs an action that a page offers, and returns the page with its result. It must succeed.
    #[track_caller]
    pub fn act(&self, page: &str, action: &str, values: &[(&str, &str)]) -> String {
        self.submit(&self.form(page, action), values).done()
    }

    /// Like [`act`](Self::act), for an action that must ask for a name.
    #[track_caller]
    pub fn act_and_confirm(&self, page: &str, action: &str, values: &[(&str, &str)], name: &str) -> String {
        let question = self.submit(&self.form(page, action), values).expect(200);
        assert!(question.contains("name=\"_typed\""), "{question}");
        self.submit(&Form::of(&question, action), &[("_typed", name)]).done()
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// A rendered form, with its hidden fields.
pub struct Form {
    action: String,
    hidden: Vec<(String, String)>,
}

impl Form {
    /// The first form of an action on a page.
    #[track_caller]
    pub fn of(html: &str, action: &str) -> Self {
        let form = between(html, &format!("action=\"do/{action}\""), "</form>").unwrap_or_else(|| panic!("{html}"));
        let inputs = form.split("<input type=\"hidden\"").skip(1);
        let attribute = |input, name| unescape(between(input, &format!("{name}=\""), "\"").unwrap());
        let hidden = inputs.map(|input| (attribute(input, "name"), attribute(input, "value"))).collect();
        Self { action: action.into(), hidden }
    }

    fn with<'a>(&'a self, values: &'a [(&str, &str)]) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.hidden.iter().map(|(name, value)| (&**name, &**value)).chain(values.iter().copied())
    }

    /// The body of the form with these further values.
    pub fn encode(&self, values: &[(&str, &str)]) -> String {
        form_urlencoded::Serializer::new(String::new()).extend_pairs(self.with(values)).finish()
    }
}

/// An answer.
pub struct Answer {
    pub status: u16,
    pub head: String,
    pub bytes: Vec<u8>,
}

impl Answer {
    fn read(mut stream: BufReader<TcpStream>) -> Self {
        let head = crate::node::read_until(&mut stream, "\r\n\r\n");
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).unwrap();
        Self { status: head.split(' ').nth(1).unwrap().parse().unwrap(), head, bytes }
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }

    #[track_caller]
    pub fn header(&self, name: &str) -> &str {
        between(&self.head, &format!("\r\n{name}: "), "\r\n").unwrap_or_else(|| panic!("{name}: {}", self.head))
    }

    /// The text of an answer that must have this status.
    #[track_caller]
    pub fn expect(&self, status: u16) -> String {
        assert_eq!(self.status, status, "{}", self.text());
        self.text()
    }

    /// The page after an action that must have succeeded.
    #[track_caller]
    pub fn done(&self) -> String {
        let html = self.expect(200);
        assert!(html.contains("<strong>Done</strong>"), "{html}");
        html
    }
}

/// The text between the first occurrence of `start` and the next one of `end`.
pub fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    Some(text.split_once(start)?.1.split_once(end)?.0)
}

/// The text that HTML stands for.
pub fn unescape(html: &str) -> String {
    html.replace("&lt;", "<").replace("&gt;", ">").replace("&quot;", "\"").replace("&amp;", "&")
}
