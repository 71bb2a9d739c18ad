//! Handles the HTTP requests that show, preview and submit the forms of actions.

use std::sync::Arc;

use axum::Extension;
use axum::body::to_bytes;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use futures::stream;
use maud::{Markup, html};
use unibus_proto::code::ErrorCode;
use unibus_proto::id::RoomId;
use unibus_proto::signed::sha256;
use unibus_proto::subject::Subject;
use unibus_proto::v1::Room;

use super::field::PassedAs;
use super::form::{BACK_FIELD, CONFIRMATION_FIELD, EDIT_BUTTON, Form, ID_FIELD, ROOM_FIELD, TOKEN_FIELD};
use super::values::Values;
use super::{Action, Outcome, PLAN, Question, outdated_form_error};
use crate::base::exit::{Failure, Result};
use crate::base::output::bytes;
use crate::console::page::{Page, RESULT_KEY_PARAMETER, View};
use crate::console::route::{self, Routes};
use crate::console::ui::{self, Tone};
use crate::console::{guard, layout};
use crate::session::During;

/// Maximum size of an uploaded file. It is held in memory, so that no plaintext reaches the disk.
const FILE_BYTES_MAX: usize = 16 << 20;
/// Maximum size of a submitted form, in bytes: the largest file plus 64 KiB for the other fields.
const FORM_BYTES_MAX: usize = FILE_BYTES_MAX + (64 << 10);
/// Maximum number of fields in a submitted form. No form of the console has more than a few dozen.
const FIELDS_MAX: usize = 1_000;

type Actions = Arc<[&'static Action]>;

/// Returns the routes that show, preview and submit the forms of `actions`.
pub fn routes(actions: Actions) -> Routes {
    Routes::new()
        .route("/do/{action}", get(show_form).post(submit_form))
        .route("/do/{action}/command", post(preview_command))
        .layer(Extension(actions))
}

/// Shows the form of an action, filled in with the values from the URL's query.
async fn show_form(Extension(actions): Extension<Actions>, page: Page) -> Response {
    let texts = page.query_pairs().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    match Submission::new(&actions, &page, Values { texts, ..Values::default() }) {
        Ok(Submission { form, .. }) => {
            respond_with_form(&form, StatusCode::OK, html! {}, form.immediate_confirmation_question().as_ref())
        }
        Err(failure) => route::error_page(&page, &failure),
    }
}

/// Responds with the command line that is equivalent to the values entered so far.
async fn preview_command(Extension(actions): Extension<Actions>, page: Page, request: Request) -> Response {
    match read_form(request).await.and_then(|values| Submission::new(&actions, &page, values)) {
        Ok(submission) => submission.form.command_line().into_response(),
        Err(failure) => route::error_page(&page, &failure),
    }
}

async fn submit_form(Extension(actions): Extension<Actions>, page: Page, request: Request) -> Response {
    let submission = read_form(request).await.and_then(|values| Submission::new(&actions, &page, values));
    let Submission { mut form, token, id, typed_name } = match submission {
        Ok(submission) => submission,
        Err(failure) => return route::error_page(&page, &failure),
    };
    let console = &page.console;
    if !console.guard.is_form_token(&token) || id.is_empty() {
        return guard::forbidden_response("This form does not belong to this console. Load its page again.");
    }
    if form.action.forbidding_option(&page).is_some() {
        return respond_with_form(&form, StatusCode::FORBIDDEN, html! {}, None);
    }
    if form.values.texts.remove(EDIT_BUTTON).is_some() {
        return respond_with_form(&form, StatusCode::OK, html! {}, None);
    }
    match look_up_room(&form).await {
        Ok(Some(room)) => form.action.pin.into_iter().for_each(|pin| pin(&mut form.values, &room)),
        Ok(None) => {}
        Err(failure) => return respond_with_form(&form, route::http_status_of(&failure), ui::failure(&failure), None),
    }
    if let Some(Err(failure)) = form.action.check.map(|check| check(&form.values)) {
        let failure = form.action.name_fields_in(failure);
        return respond_with_form(&form, route::http_status_of(&failure), ui::failure(&failure), None);
    }
    let has_typed = typed_name.is_some();
    let key = submission_key(&id, &form, typed_name.as_deref());
    // On a double click, the second request would fail verification because of the change that the first one made.
    if let Some(verify) = form.action.verify
        && let Err(failure) = verify(&page, &form.values).await
        && !console.submissions.has_run(&key)
    {
        return respond_with_form(&form, route::http_status_of(&failure), ui::failure(&failure), None);
    }
    let question = form.action.confirm.map(|ask| ask(&form.values));
    if let Some(question) = question.filter(|question| typed_name.as_deref().map(str::trim) != Some(&question.name)) {
        if form.action.has_dry_run {
            return ask_after_dry_run(form, &question, has_typed).await;
        }
        return ask_to_confirm(&form, &question, has_typed);
    }

    let start = || form.action.start(&page, form.values.clone(), typed_name);
    let Some(outcome) = console.submissions.run_once(&key, start).await else {
        let failure = Failure::local("this form was submitted earlier, and was not run again");
        return route::error_page(&page, &failure.remedy("to repeat the action, load its page again"));
    };
    match (&outcome.result, &outcome.question) {
        (_, Some(question)) => ask_to_confirm(&form, question, has_typed),
        (Err(failure), None) if outcome.had_no_effect() => offer_again(form, failure, &outcome).await,
        // After a failure that may have had an effect, the user must look before submitting a new form.
        (result, None) => {
            outcome.allow_view();
            let next = form.action.next.filter(|_| result.is_ok()).map_or(form.back, |next| next(&form.values));
            let separator = if next.contains('?') { '&' } else { '?' };
            Redirect::to(&format!("{}/{next}{separator}{RESULT_KEY_PARAMETER}={key}", console.guard.root()))
                .into_response()
        }
    }
}

/// Shows a refused form again, with what the user has typed. After a conflict, it also shows the other change, which a
/// second submission replaces.
async fn offer_again(mut form: Form<'_>, failure: &Failure, outcome: &Outcome) -> Response {
    let mut other_change = html! {};
    if let Some(look_up) = form.action.conflict.filter(|_| failure.code == "CONDITION_FAILED") {
        let found = look_up(form.page, &form.values).await;
        match found {
            Ok(conflict) => {
                form = form.with("if-revision", conflict.revision);
                other_change = conflict.notice;
            }
            Err(failure) => other_change = ui::failure(&failure),
        }
    }
    let above = html! { (layout::render_action_result(outcome)) (other_change) };
    respond_with_form(&form, route::http_status_of(failure), above, None)
}

/// Looks up the room whose page offered the form. Returns `None` if the form names no room or the room is gone. Fails
/// if the room was created again or the cluster was restored since the page was loaded.
async fn look_up_room(form: &Form<'_>) -> Result<Option<Room>> {
    let [subject, id, history] = form.values.get(ROOM_FIELD).split(' ').collect::<Vec<_>>()[..] else {
        return Ok(None);
    };
    let subject: Subject = subject.parse().map_err(|why| Failure::usage(format!("the form's room: {why}")))?;
    let room = match form.page.client().room(&subject).await {
        // The operation reports the missing room itself. A second click on Remove gets the first click's outcome.
        Err(error) if error.code == ErrorCode::RoomNotFound => return Ok(None),
        found => found.during(format!("room {subject}"))?,
    };
    if room.history.to_string() != history {
        return Err(outdated_form_error("the cluster was restored"));
    }
    if RoomId::from_bytes(&room.room_id).is_ok_and(|found| found.to_string() == id) {
        return Ok(Some(room));
    }
    let message =
        format!("room {subject} was removed and created again since this page was loaded; nothing was changed");
    Err(Failure::of_code(ErrorCode::RoomClosed, message).remedy("load the room's page again, and look at the new room"))
}

/// A submitted form, with its hidden control fields separated from the action's values.
struct Submission<'a> {
    form: Form<'a>,
    token: String,
    id: String,
    typed_name: Option<String>,
}

impl<'a> Submission<'a> {
    fn new(actions: &Actions, page: &'a Page, mut values: Values) -> Result<Self> {
        let name: String = page.parameter("action")?;
        let action = actions.iter().find(|action| action.name == name);
        let action =
            action.ok_or_else(|| Failure::named("NOT_FOUND", format!("the console has no action {name:?}")))?;
        let [token, id, typed_name, back] =
            [TOKEN_FIELD, ID_FIELD, CONFIRMATION_FIELD, BACK_FIELD].map(|name| values.texts.remove(name));
        let back = back.filter(|back| is_console_link(back)).unwrap_or_else(|| "overview".into());
        let form = Form { action, page, values, back, is_permitted: true };
        Ok(Self { form, token: token.unwrap_or_default(), id: id.unwrap_or_default(), typed_name })
    }
}

impl Form<'_> {
    /// Returns the confirmation question to show at once, for a form in which the page has already fixed every value.
    /// Returns `None` if the user still has fields to fill in, or if the action has no such question.
    fn immediate_confirmation_question(&self) -> Option<Question> {
        self.action.confirm.filter(|_| !self.has_inputs()).map(|ask| ask(&self.values))
    }
}

/// Returns whether `link` is a relative link to one of the console's own pages.
fn is_console_link(link: &str) -> bool {
    let first_segment = link.split(['/', '?']).next().unwrap_or_default();
    !first_segment.is_empty()
        && first_segment.bytes().all(|byte| byte.is_ascii_lowercase())
        && link.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#')
}

/// Returns a hash of the form's id and values, by which the console recognises a form that is submitted twice.
fn submission_key(id: &str, form: &Form<'_>, typed_name: Option<&str>) -> String {
    let words = form.values.command(form.action, false).words;
    let input = form.action.fields.iter().find(|field| field.passed_as == PassedAs::Input);
    let input = input.map(|field| sha256(&form.values.input(field.name)));
    hex::encode(&sha256(format!("{:?}", (id, words, input, typed_name)).as_bytes())[..16])
}

fn ask_to_confirm(form: &Form<'_>, question: &Question, has_typed: bool) -> Response {
    respond_with_form(form, StatusCode::OK, name_mismatch_notice(has_typed), Some(question))
}

/// Shows what the command would do, and asks for confirmation unless it refuses its input or would change nothing.
async fn ask_after_dry_run(form: Form<'_>, question: &Question, has_typed: bool) -> Response {
    let mut form = form.with(PLAN.name, "");
    let outcome = form.action.start(form.page, Values { is_dry_run: true, ..form.values.clone() }, None).await;
    let plan = match &outcome.result {
        Ok(summary) if summary.lines.is_empty() => {
            return respond_with_form(&form, StatusCode::OK, layout::render_dry_run(&outcome), None);
        }
        Ok(summary) => summary.plan.as_deref().unwrap_or_default(),
        Err(failure) => {
            return respond_with_form(
                &form,
                route::http_status_of(failure),
                layout::render_action_result(&outcome),
                None,
            );
        }
    };
    form.values.keep_file_as_text(form.action);
    let form = form.with(PLAN.name, plan);
    respond_with_form(
        &form,
        StatusCode::OK,
        html! { (name_mismatch_notice(has_typed)) (layout::render_dry_run(&outcome)) },
        Some(question),
    )
}

fn name_mismatch_notice(has_typed: bool) -> Markup {
    html! { @if has_typed { (ui::notice(Tone::Bad, html! { p { "The name does not match. Nothing was changed." } })) } }
}

fn respond_with_form(form: &Form<'_>, status: StatusCode, above: Markup, question: Option<&Question>) -> Response {
    let body = html! {
        div #action.card.narrow {
            (above)
            p.muted { (form.action.help) }
            (form.render(question, true))
        }
    };
    layout::respond_with_page(form.page, status, View::new(form.action.label, body).breadcrumb("Back", &form.back))
}

/// Parses the request's body as a URL-encoded or a multipart form.
async fn read_form(request: Request) -> Result<Values> {
    let content_type = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let boundary = content_type.and_then(|content_type| multer::parse_boundary(content_type).ok());
    let too_large = || {
        Failure::usage(format!("the form exceeds the {} limit, or has not arrived whole", bytes(FILE_BYTES_MAX as u64)))
            .remedy("store a larger file with: unibusctl blob put SUBJECT FILE")
    };
    let body = to_bytes(request.into_body(), FORM_BYTES_MAX).await.map_err(|_| too_large())?;
    let too_many =
        || Failure::usage(format!("the form has more than {FIELDS_MAX} fields")).remedy("load its page again");
    let Some(boundary) = boundary else {
        if form_urlencoded::parse(&body).nth(FIELDS_MAX).is_some() {
            return Err(too_many());
        }
        return Ok(Values { texts: form_urlencoded::parse(&body).into_owned().collect(), ..Values::default() });
    };

    let malformed = |error| Failure::usage(format!("the form is malformed: {error}")).remedy("load its page again");
    let mut parts = multer::Multipart::new(stream::iter([Ok::<_, std::io::Error>(body)]), boundary);
    let mut values = Values::default();
    while let Some(part) = parts.next_field().await.map_err(malformed)? {
        if part.index() >= FIELDS_MAX {
            return Err(too_many());
        }
        let name = part.name().unwrap_or_default().to_owned();
        // Browsers escape the quotation marks of a file's name in this way, and nothing else that a name may contain.
        let file_name = part.file_name().map(|name| name.replace("%22", "\""));
        let content = part.bytes().await.map_err(malformed)?;
        match file_name {
            Some(file_name) if file_name.is_empty() => {
                return Err(Failure::usage("no file was chosen").remedy("go back and choose a file"));
            }
            Some(_) if content.len() > FILE_BYTES_MAX => return Err(too_large()),
            Some(file_name) => values.file = Some((file_name, content)),
            None => drop(values.texts.insert(name, String::from_utf8_lossy(&content).into_owned())),
        }
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pages_of_the_console_are_returned_to() {
        assert!(["rooms", "rooms/a.b/key?name=%2F"].into_iter().all(is_console_link));
        let others = ["", "//example.org", "https://example.org", "javascript:x", "../x", "rooms\r\nx: y"];
        assert!(!others.into_iter().any(is_console_link));
    }
}
