//! Actions are the operations that the console offers. Each has a form, and shows the equivalent `unibusctl` command.
//!
//! - [`field`] describes the inputs, [`values`] parses what was entered, and [`labels`] names the inputs in errors;
//! - [`form`] renders buttons and forms, [`submit`] receives them;
//! - [`run`] runs the operation, at most once for each of the [`submissions`].

mod field;
mod form;
mod labels;
mod run;
mod submissions;
mod submit;
mod values;

pub use field::Field;
pub use form::Form;
pub use run::{Outcome, Question};
pub use submissions::Submissions;
pub use submit::routes;
pub use values::Values;

use futures::future::{BoxFuture, LocalBoxFuture};
use maud::Markup;
use unibus_proto::v1::Room;

use super::page::{Page, Permission};
use crate::base::exit::{Failure, Result};
use crate::operations::{Context, Summary};

/// The form field for the option `--plan`. Its value identifies the changes that a dry run has shown, and the command
/// then makes only those changes.
pub const PLAN: Field = Field::option("plan", "Plan");

/// A function that fails if a submitted form is outdated, because the cluster has changed since its page was loaded.
type VerifyFn = for<'a> fn(&'a Page, &'a Values) -> BoxFuture<'a, Result<()>>;

/// A function that looks up the object whose revision has failed an action's condition.
type ConflictFn = for<'a> fn(&'a Page, &'a Values) -> BoxFuture<'a, Result<Conflict>>;

/// The current state of an object that somebody else has changed while the user was editing it.
pub struct Conflict {
    /// Shows the other change.
    pub notice: Markup,
    /// The revision that the form replaces if it is submitted again.
    pub revision: u64,
}

/// A function that runs an action's operation with the values of its form.
pub type RunFn = for<'a> fn(&'a Context, &'a Values) -> LocalBoxFuture<'a, Result<Summary>>;

/// An operation that the console offers through a form, such as creating a room.
pub struct Action {
    /// The action's name in URLs, such as `room-create`.
    pub name: &'static str,
    /// The heading of the form, and the text of its button.
    pub label: &'static str,
    /// One or two sentences above the form that explain what the action does.
    pub help: &'static str,
    /// The leading words of the equivalent `unibusctl` command, such as `room create`. They may include constant
    /// options.
    pub words: &'static [&'static str],
    /// The form's input fields. Positional arguments appear in the command in this order.
    pub fields: &'static [Field],
    /// The function that parses the form's values and performs the operation.
    pub run: RunFn,
    /// Whether the action reads, changes or destroys data.
    pub effect: Effect,
    /// The permission without which pages do not offer the action.
    pub needs: Option<Permission>,
    /// A function that replaces a relative form value, such as `latest` or `7d`, with a fixed sequence or time. The
    /// action then does exactly what the user has confirmed, even if time passes in between.
    pub pin: Option<fn(&mut Values, &Room)>,
    /// A function that validates the form's values before the user is asked to confirm. It rejects malformed values,
    /// and values that would not have the effect that the form describes.
    pub check: Option<fn(&Values) -> Result<()>>,
    /// Rejects the submission if the object that the action targets has changed since the page was loaded.
    pub verify: Option<VerifyFn>,
    /// Looks up the other change after the condition `--if-revision` has failed, so that the user can replace it.
    pub conflict: Option<ConflictFn>,
    /// Builds the confirmation question for a destructive operation that does not ask one itself.
    pub confirm: Option<fn(&Values) -> Question>,
    /// Whether the console does a dry run before it asks for confirmation. The dry run's output is shown above the
    /// question, and the id of its planned changes is stored in the field [`PLAN`].
    pub has_dry_run: bool,
    /// A function that returns the link to the page to show after the action has succeeded. If `None`, the browser
    /// returns to the page that offered the action.
    pub next: Option<fn(&Values) -> String>,
    /// Whether the output contains message bodies, values or secrets. If so, `--no-bodies` forbids the action.
    pub shows_bodies: bool,
    /// Whether the output contains a token or credentials. If so, reloading the page does not show it again.
    pub shows_secret: bool,
}

/// The kind of effect that an action has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The action changes nothing, so it also works with `--read-only`.
    Reads,
    /// The action changes something.
    Changes,
    /// The action makes a change that cannot be undone.
    Destroys,
}

impl Action {
    /// Creates an action that calls `run` and has defaults in all other fields. Use it as the base of a struct update.
    pub const fn with_run(run: RunFn) -> Self {
        Self {
            name: "",
            label: "",
            help: "",
            words: &[],
            fields: &[],
            run,
            effect: Effect::Changes,
            needs: None,
            pin: None,
            check: None,
            verify: None,
            conflict: None,
            confirm: None,
            has_dry_run: false,
            next: None,
            shows_bodies: false,
            shows_secret: false,
        }
    }
}

/// Returns the error for a form whose target has changed since the page was loaded. `change` describes what happened.
pub fn outdated_form_error(change: &str) -> Failure {
    Failure::named("CONDITION_FAILED", format!("{change} since this page was loaded; nothing was changed"))
        .remedy("go back, and load the page again")
}
