//! The Rights page, which lists grants, checks whether a user has a right, and shows the policy for plaintext rooms.

use clap::ValueEnum;
use maud::{Markup, html};
use unibus_client::Client;
use unibus_proto::id::Handle;
use unibus_proto::principal::Principal;
use unibus_proto::subject::{Subject, SubjectFilter};
use unibus_proto::v1::{ClusterPolicy, PrincipalGrants, User};

use super::shown::{SHOWN_STATE_FIELD, verify_exceptions_unchanged};
use super::{ROWS_MAX, is_admin, signed_in_user, user_link, view};
use crate::base::exit::{Failure, Result};
use crate::base::parse;
use crate::console::action::{Action, Field, Values};
use crate::console::page::{Page, View};
use crate::console::pages::paging::paginate;
use crate::console::ui::{self, Tone};
use crate::operations::cluster::policy;
use crate::operations::people::grant::{self, RightArg};
use crate::session::During;

const GRANT_FIELDS: &[Field] = &[
    Field::argument("principal", "To").help("A user, or @member or @admin for all users with that role."),
    Field::argument("rights", "Rights")
        .example("publish,subscribe")
        .help("Separated by commas: publish, subscribe, create, manage, backup."),
    Field::argument("filter", "On rooms")
        .example("ops.>")
        .help("* matches one part of a name, and a final > the rest."),
];

pub const ADD: Action = Action {
    name: "grant-add",
    label: "Add grant",
    help: "Gives rights on all rooms that match a filter, including later ones. A grant lets nobody read an \
           encrypted room.",
    words: &["grant", "add"],
    fields: GRANT_FIELDS,
    ..Action::with_run(|cx, values| {
        Box::pin(async move { Ok(grant::add(cx, parse_grant_change(values)?).await?.summary()) })
    })
};
pub const REMOVE: Action = Action {
    name: "grant-remove",
    label: "Remove grant",
    help: "Takes the rights away, and closes the open streams that depend on them.",
    words: &["grant", "remove"],
    fields: GRANT_FIELDS,
    ..Action::with_run(|cx, values| {
        Box::pin(async move { Ok(grant::remove(cx, parse_grant_change(values)?).await?.summary()) })
    })
};
pub const ALLOW_PLAINTEXT: Action = Action {
    name: "plaintext-allow",
    label: "Allow plaintext rooms",
    help: "Lets users create rooms whose messages the nodes can read.",
    words: &["policy", "plaintext", "allow"],
    ..Action::with_run(|cx, _| Box::pin(async move { Ok(policy::set(cx, ClusterPolicy::default()).await?.summary()) }))
};
pub const FORBID_PLAINTEXT: Action = Action {
    name: "plaintext-forbid",
    label: "Forbid plaintext rooms",
    help: "Makes the nodes refuse new plaintext rooms, also those of admins. Existing ones keep working.",
    words: &["policy", "plaintext", "forbid"],
    fields: &[Field::option("except", "Exceptions")
        .repeated()
        .example("metrics.>")
        .help("One filter on each line. They replace all earlier exceptions.")],
    verify: Some(verify_exceptions_unchanged),
    ..Action::with_run(|cx, values| {
        Box::pin(async move {
            let except = values.repeated("except", str::parse::<SubjectFilter>)?;
            Ok(policy::set(cx, policy::forbidding(&except)).await?.summary())
        })
    })
};

fn parse_grant_change(values: &Values) -> Result<grant::GrantChange> {
    Ok(grant::GrantChange {
        principal: values.required("principal", str::parse)?,
        rights: values.required("rights", parse::list_of(parse::one_of))?,
        filter: values.required("filter", str::parse)?,
    })
}

pub async fn rights_page(page: Page) -> Result<View> {
    let client = page.client();
    let me = signed_in_user(&page).await?;
    let may_manage = is_admin(&me);
    let found = match may_manage {
        true => grant::list(client, None).await?,
        false => fetch_user_grants(client, &me, &client.identity().handle).await?,
    };
    let grants = html! {
        (render_grants_table(&page, &found, |_| may_manage)?)
        @if !may_manage { p.help { "Only admins of the cluster can list the grants of other users." } }
    };
    let answer = check_right_and_render(&page).await.unwrap_or_else(|failure| ui::failure(&failure));
    let plaintext = render_plaintext_policy(&page, may_manage).await.unwrap_or_else(|failure| ui::failure(&failure));

    let body = html! {
        (ui::card("Check a right", html! { (render_right_check_form(&page, may_manage)) (answer) }))
        (ui::card("Grants", grants))
        (ui::card("Plaintext rooms", plaintext))
    };
    let view =
        view("Members of a room have the rights of their role there. Grants give rights on many rooms at once.", body);
    Ok(match may_manage {
        true => view.actions(ADD.form_for(&page).primary_button()).command(&["grant", "list"]),
        false => view.command(&["grant", "list", &me.handle]),
    })
}

/// Fetches the grants that apply to a user: those to the user, and those to the user's cluster role.
pub async fn fetch_user_grants(client: &Client, user: &User, handle: &Handle) -> Result<Vec<PrincipalGrants>> {
    let mut found = Vec::new();
    for principal in [Principal::User(handle.clone()), Principal::Role(user.role())] {
        found.extend(client.list_grants(Some(&principal)).await.during(format!("list the grants of {principal}"))?);
    }
    Ok(found)
}

/// Renders one page of grants as a table. A grant has a Remove button if `may_remove` returns true for the user or role
/// that holds it.
pub fn render_grants_table(
    page: &Page,
    found: &[PrincipalGrants],
    may_remove: impl Fn(&str) -> bool,
) -> Result<Markup> {
    let all: Vec<_> = found.iter().flat_map(|of| of.grants.iter().map(|grant| (&of.principal, grant))).collect();
    if all.is_empty() {
        return Ok(ui::empty_state(
            "No grants",
            html! { "Without a grant, a user's rights on a room come from membership." },
        ));
    }
    let (shown, pager) = paginate(page, &all, ROWS_MAX)?;
    let rows = html! {
        @for (principal, grant) in shown {
            @let rights = grant::names(grant);
            @let remove = REMOVE.form_for(page).with("principal", principal).with("filter", &grant.filter);
            tr {
                td { @if principal.starts_with('@') { (ui::text(principal)) } @else { (user_link(principal)) } }
                td { @for right in &rights { (ui::badge(Tone::Neutral, right)) " " } }
                td.mono { (ui::text(&grant.filter)) }
                td { div.buttons {
                    @if may_remove(principal) { (remove.suggest("rights", rights.join(",")).button("Remove")) }
                } }
            }
        }
    };
    Ok(html! { (ui::table("Grants", &["To", "Rights", "On rooms", "Actions"], rows)) (pager) })
}

fn render_right_check_form(page: &Page, may_manage: bool) -> Markup {
    html! {
        form.toolbar action="rights" {
            @if may_manage {
                div.field {
                    label for="as" { "User" }
                    input #as type="text" name="as" value=[page.query("as")]
                        placeholder=(page.client().identity().handle) autocapitalize="none" spellcheck="false";
                }
            }
            div.field {
                label for="right" { "Right" }
                select #right name="right" {
                    @for &right in RightArg::value_variants() {
                        @let name = grant::name(right.into());
                        option selected[page.query("right") == Some(name)] { (name) }
                    }
                }
            }
            div.field.grow {
                label for="subject" { "Room" }
                input #subject type="text" name="subject" value=[page.query("subject")] required autocapitalize="none"
                    spellcheck="false";
            }
            button.button { "Check" }
        }
    }
}

/// Checks whether a user has the right that the page's query parameters name. Renders the answer, and the rule that
/// decides it.
async fn check_right_and_render(page: &Page) -> Result<Markup> {
    let Some(subject) = page.parse_query::<Subject>("subject")? else {
        return Ok(html! { p.help { "The answer names the rule that decides. The room does not have to exist." } });
    };
    let user: Option<Handle> = page.parse_query("as")?;
    let name = page.query("right").unwrap_or_default();
    let right = RightArg::from_str(name, false).map_err(|_| {
        Failure::usage(format!("found the right {name:?}, which does not exist")).remedy("choose one from the list")
    })?;
    let (answer, next) = grant::check(page.client(), user.as_ref(), right, &subject).await?;

    let mut words = vec!["auth", "can-i", name, subject.as_str()];
    words.extend(user.iter().flat_map(|user| ["--as", user.as_str()]));
    let content = html! {
        p { strong { @if answer.allowed { "Yes" } @else { "No" } } ": " (ui::text(&answer.rule)) }
        @if let Some(next) = next { p { "What to do: " (ui::text(&next)) } }
        p.muted { "In a terminal: " (ui::command(&page.command_line(&words))) }
    };
    Ok(ui::notice(if answer.allowed { Tone::Good } else { Tone::Warning }, content))
}

async fn render_plaintext_policy(page: &Page, may_manage: bool) -> Result<Markup> {
    let policy = page.client().policy().await.during("read the policy")?;
    let forbid = FORBID_PLAINTEXT.form_for(page).suggest("except", policy.plaintext_exceptions.join("\n"));
    let forbid = forbid.with(SHOWN_STATE_FIELD, policy.plaintext_exceptions.join(" "));
    Ok(html! {
        p { "The policy: " strong { (ui::text(&policy::describe_policy(&policy))) } }
        p.help { "The nodes can read the messages and values of a plaintext room. The policy applies to new rooms." }
        @if may_manage {
            p.buttons {
                @if policy.forbids_plaintext {
                    (forbid.button("Edit exceptions"))
                    (ALLOW_PLAINTEXT.form_for(page).button(ALLOW_PLAINTEXT.label))
                } @else {
                    (forbid.button(FORBID_PLAINTEXT.label))
                }
            }
        }
    })
}
