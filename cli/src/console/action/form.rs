//! Renders an action as a button that leads to its form, or as the form itself. A user who lacks the action's permission
//! gets neither.

use maud::{Markup, html};

use super::Question;
use super::field::{Control, Field};
use super::values::{FIXED_PREFIX, Values};
use super::{Action, Effect};
use crate::base::random::random_hex_id;
use crate::console::page::Page;
use crate::console::ui;

/// Name of the hidden field with the CSRF token, which proves that this console rendered the form.
pub const TOKEN_FIELD: &str = "_token";
/// Name of the hidden field with the form's random id, by which the console detects a repeated submission.
pub const ID_FIELD: &str = "_id";
/// Name of the hidden field with the link to the page that is shown after the action.
pub const BACK_FIELD: &str = "_back";
/// Name of the field in which the user types an object's name to confirm a destructive action.
pub const CONFIRMATION_FIELD: &str = "_typed";
/// Name of the button that leads from a confirmation back to the form's inputs.
pub const EDIT_BUTTON: &str = "_edit";

/// Name of the hidden form field by which the console detects that a room was replaced or restored after its page was
/// loaded. The field holds the room's subject, its id, and a number that changes when the cluster is restored from a
/// backup.
pub const ROOM_FIELD: &str = "_room";

/// The form of an action, with the values that a page has filled in.
pub struct Form<'a> {
    pub(super) action: &'static Action,
    pub(super) page: &'a Page,
    pub(super) values: Values,
    pub(super) back: String,
    /// False if the user may not take the action on this particular object.
    pub(super) is_permitted: bool,
}

impl Action {
    /// Creates this action's form for `page`. On a room's page, the form gets a hidden field that identifies the room.
    pub fn form_for<'a>(&'static self, page: &'a Page) -> Form<'a> {
        let form = Form { action: self, page, values: Values::default(), back: page.url(), is_permitted: true };
        match (page.subject(), page.room) {
            (Ok(subject), Some((id, history))) => form.with(ROOM_FIELD, format!("{subject} {id} {history}")),
            _ => form,
        }
    }

    /// Returns the console's command-line option that forbids this action, or `None` if the action is allowed.
    pub(super) fn forbidding_option(&self, page: &Page) -> Option<&'static str> {
        if page.console.is_read_only && self.effect != Effect::Reads {
            return Some("--read-only");
        }
        (page.console.hides_bodies && self.shows_bodies).then_some("--no-bodies")
    }
}

impl Form<'_> {
    /// Gives a field a value that the user cannot edit. An empty value removes the field from the form and the command.
    pub fn with(self, name: &str, value: impl ToString) -> Self {
        self.suggest(&format!("{FIXED_PREFIX}{name}"), value)
    }

    /// Fills in a value that the user may edit. Any value that is not empty ticks a checkbox.
    pub fn suggest(mut self, name: &str, value: impl ToString) -> Self {
        self.values.texts.insert(name.into(), value.to_string());
        self
    }

    /// Sets the page to show afterwards, in place of the current one.
    pub fn back_to(self, back: String) -> Self {
        Self { back, ..self }
    }

    /// Offers the form only if `is_permitted`. This is for a permission that depends on the object, such as its owner.
    pub fn only_if(self, is_permitted: bool) -> Self {
        Self { is_permitted, ..self }
    }

    /// Renders a page's main button, which opens the form. The form's values become part of the button's URL, so they
    /// must be neither large nor secret.
    pub fn primary_button(&self) -> Markup {
        self.render_button_link(self.action.label, "button primary")
    }

    /// Renders a button with the label `text` that opens the form.
    pub fn button(&self, text: &str) -> Markup {
        self.render_button_link(text, if self.action.effect == Effect::Destroys { "button danger" } else { "button" })
    }

    fn render_button_link(&self, text: &str, class: &str) -> Markup {
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query.extend_pairs(&self.values.texts).append_pair(BACK_FIELD, &self.back).finish();
        html! { @if self.is_offered() { a class=(class) data-dialog href={ (self.path()) "?" (query) } { (text) } } }
    }

    fn is_offered(&self) -> bool {
        self.is_permitted && self.action.needs.is_none_or(|permission| self.page.may(permission))
    }

    /// Returns whether the user can fill in any field, because the page has not fixed all values.
    pub(super) fn has_inputs(&self) -> bool {
        self.action.fields.iter().any(|field| self.values.fixed_value(field.name).is_none())
    }

    fn path(&self) -> String {
        format!("do/{}", self.action.name)
    }

    /// Renders the form for embedding in a page. Place it outside the elements that live updates replace.
    pub fn render_inline(&self) -> Markup {
        html! { @if self.is_offered() { (self.render(None, false)) } }
    }

    /// Renders the form, with a Cancel button if `can_cancel`. With a `question`, the form asks for confirmation
    /// instead of showing its inputs.
    pub(super) fn render(&self, question: Option<&Question>, can_cancel: bool) -> Markup {
        let action = self.action;
        let id = random_hex_id();
        let forbidden_by = action.forbidding_option(self.page);
        let has_file = action.fields.iter().any(|field| field.control == Control::File);
        let is_edited = |field: &&Field| question.is_none() && self.values.fixed_value(field.name).is_none();
        let (advanced, usual): (Vec<&Field>, _) =
            action.fields.iter().filter(is_edited).partition(|field| field.is_advanced);
        let hidden = self.values.texts.iter().filter(|(name, _)| question.is_some() || name.starts_with(FIXED_PREFIX));
        let has_advanced_value = advanced.iter().any(|field| !self.values.get(field.name).is_empty());

        html! {
            form.action method="post" action=(self.path()) enctype=[has_file.then_some("multipart/form-data")]
                data-preview={ (self.path()) "/command" }
            {
                input type="hidden" name=(TOKEN_FIELD) value=(self.page.console.guard.form_token());
                input type="hidden" name=(ID_FIELD) value=(id);
                input type="hidden" name=(BACK_FIELD) value=(self.back);
                @for (name, value) in hidden { input type="hidden" name=(name) value=(value); }

                @for field in usual { (self.render_input(field, &id)) }
                @if !advanced.is_empty() {
                    details open[has_advanced_value] {
                        summary { "More options" }
                        @for field in advanced { (self.render_input(field, &id)) }
                    }
                }
                @if let Some(question) = question {
                    (ui::notice(ui::Tone::Warning, html! {
                        p.said { (ui::lines(&consequence_sentence(&question.consequence))) }
                    }))
                    div.field {
                        label for=(id) { "Type " code { (ui::text(&question.name)) } " to confirm" }
                        input type="text" id=(id) name=(CONFIRMATION_FIELD) required autofocus
                            autocomplete="off" spellcheck="false";
                    }
                }

                p.preview { (ui::command(&self.command_line())) }
                div.buttons {
                    @if let Some(option) = forbidden_by {
                        span.muted { "The console was started with " code { (option) } ". Run the command instead." }
                    } @else {
                        button.button.(if action.effect == Effect::Destroys { "destroy" } else { "primary" }) {
                            (action.label)
                        }
                    }
                    @if question.is_some() && self.has_inputs() {
                        button.button name=(EDIT_BUTTON) formnovalidate { "Edit" }
                    }
                    @if can_cancel { a.button data-cancel href=(self.back) { "Cancel" } }
                }
            }
        }
    }

    /// Returns the equivalent `unibusctl` command in shell syntax, with placeholders for missing values.
    pub(super) fn command_line(&self) -> String {
        self.values.command(self.action, true).line(&self.page.console.global)
    }

    fn render_input(&self, field: &Field, form_id: &str) -> Markup {
        let Field { name, label, help, example, control, is_required, .. } = *field;
        let id = format!("{form_id}-{name}");
        let help_id = (!help.is_empty()).then(|| format!("{id}-help"));
        let example = (!example.is_empty()).then_some(example);
        let value = self.values.untrimmed_text(name);
        html! {
            div.field.check[control == Control::Checkbox] {
                @if control != Control::Checkbox { label for=(id) { (label) } }
                @match control {
                    Control::Line => {
                        input type="text" id=(id) name=(name) value=(value) placeholder=[example] required[is_required]
                            aria-describedby=[&help_id] autocomplete="off" autocapitalize="none" spellcheck="false";
                    }
                    Control::Checkbox => {
                        input type="checkbox" id=(id) name=(name) checked[!value.is_empty()]
                            aria-describedby=[&help_id];
                        label for=(id) { (label) }
                    }
                    Control::Choice(choices) => {
                        select id=(id) name=(name) aria-describedby=[&help_id] {
                            @if !is_required { option value="" { (example.unwrap_or("default")) } }
                            @for choice in choices { option selected[*choice == value] { (choice) } }
                        }
                    }
                    Control::Lines | Control::Text => {
                        // Browsers drop one line feed at the beginning of a text area.
                        textarea id=(id) name=(name) rows=(if control == Control::Text { 4 } else { 2 })
                            placeholder=[example] required[is_required] aria-describedby=[&help_id]
                            autocomplete="off" spellcheck="false"
                        { "\n" (value) }
                    }
                    Control::File => { input type="file" id=(id) name=(name) required aria-describedby=[&help_id]; }
                }
                @if let Some(help_id) = &help_id { p.help id=(help_id) { (help) } }
            }
        }
    }
}

/// Formats `words`, which describe an action's effect, as the sentence "If you continue: …".
fn consequence_sentence(words: &str) -> String {
    format!("If you continue: {}.", words.trim_end_matches('.'))
}
