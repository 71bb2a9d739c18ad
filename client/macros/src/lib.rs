//! The attribute that makes the SDK's own crate compile its asynchronous methods.
//!
//! Rust generates the code of an `async fn` again in each crate that awaits it, with everything that it awaits in turn.
//! A function that returns a boxed future is generated only in its own crate.

use proc_macro2::{Span, TokenStream};
use quote::{format_ident, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{
    FnArg, GenericArgument, ImplItem, ImplItemFn, ItemImpl, Lifetime, Pat, PathArguments, ReturnType, Signature, Type,
    TypeParamBound, TypeReference, Visibility, parse_quote,
};

/// Makes asynchronous methods return boxed futures. Callers still write `.await`, and the documentation still shows an
/// `async fn`. An argument of the type `impl Into<T>` is converted when the method is called.
///
/// On an `impl` block, it applies to each `pub async fn` that has no other generic type. Such a generic method should do
/// its work in private methods that have this attribute themselves.
#[proc_macro_attribute]
pub fn compiled_once(_arguments: proc_macro::TokenStream, item: proc_macro::TokenStream) -> proc_macro::TokenStream {
    if let Ok(method) = syn::parse::<ImplItemFn>(item.clone()) {
        if !can_be_boxed(&method.sig) {
            let message = "expected an `async fn` whose only generic types are arguments `impl Into<T>`";
            return syn::Error::new_spanned(method.sig, message).into_compile_error().into();
        }
        return boxed(&method).into();
    }

    let mut block = syn::parse_macro_input!(item as ItemImpl);
    for item in &mut block.items {
        if let ImplItem::Fn(method) = item
            && matches!(method.vis, Visibility::Public(_))
            && can_be_boxed(&method.sig)
        {
            *item = ImplItem::Verbatim(boxed(method));
        }
    }
    quote!(#block).into()
}

fn can_be_boxed(signature: &Signature) -> bool {
    let is_concrete = |input: &FnArg| match input {
        FnArg::Receiver(_) => true,
        FnArg::Typed(input) => !has_impl_trait(conversion_target(&input.ty).unwrap_or(&input.ty)),
    };
    signature.asyncness.is_some()
        && signature.generics.type_params().next().is_none()
        && signature.inputs.iter().all(is_concrete)
}

/// Returns the `T` of `impl Into<T>`.
fn conversion_target(input: &Type) -> Option<&Type> {
    let Type::ImplTrait(input) = input else { return None };
    let TypeParamBound::Trait(bound) = input.bounds.first()? else { return None };
    let name = bound.path.segments.last().filter(|name| name.ident == "Into")?;
    let PathArguments::AngleBracketed(arguments) = &name.arguments else { return None };
    let GenericArgument::Type(target) = arguments.args.first()? else { return None };
    Some(target)
}

fn has_impl_trait(input: &Type) -> bool {
    struct Search(bool);
    impl VisitMut for Search {
        fn visit_type_impl_trait_mut(&mut self, _: &mut syn::TypeImplTrait) {
            self.0 = true;
        }
    }

    let mut search = Search(false);
    search.visit_type_mut(&mut input.clone());
    search.0
}

/// Turns a method into three: the entry, which converts the arguments; a function without generic types, which boxes the
/// future; and the method as it was written, under a private name.
fn boxed(method: &ImplItemFn) -> TokenStream {
    let ImplItemFn { attrs, vis, sig, block, .. } = method;
    let body = Signature { ident: format_ident!("{}_body", sig.ident), ..sig.clone() };

    let mut entry = returning_boxed_future(sig);
    let mut arguments = Vec::new();
    let mut converted = Vec::new();
    let mut boxing = Signature { ident: format_ident!("{}_boxed", sig.ident), ..entry.clone() };
    for (index, inputs) in entry.inputs.iter_mut().zip(&mut boxing.inputs).enumerate() {
        let name = match inputs {
            (FnArg::Typed(outer), FnArg::Typed(inner)) => {
                let name = format_ident!("argument_{index}");
                *outer.pat = Pat::Verbatim(quote!(#name));
                *inner.pat = Pat::Verbatim(quote!(#name));
                if let Some(target) = conversion_target(&outer.ty) {
                    *inner.ty = target.clone();
                    arguments.push(quote!(#name));
                    converted.push(quote!(#name.into()));
                    continue;
                }
                quote!(#name)
            }
            _ => {
                let receiver = sig.receiver().map(|receiver| receiver.self_token);
                quote!(#receiver)
            }
        };
        arguments.push(name.clone());
        converted.push(name);
    }

    let (body_name, boxing_name) = (&body.ident, &boxing.ident);
    let lints: Vec<_> = attrs.iter().filter(|attribute| attribute.path().is_ident("allow")).collect();
    quote! {
        #[cfg(doc)]
        #method

        #[cfg(not(doc))]
        #(#attrs)*
        #vis #entry {
            Self::#boxing_name(#(#converted),*)
        }

        #[cfg(not(doc))]
        #[inline(never)]
        #(#lints)*
        #boxing {
            Box::pin(Self::#body_name(#(#arguments),*))
        }

        #[cfg(not(doc))]
        #(#lints)*
        #body #block
    }
}

/// Returns the signature of a plain function that returns the future of `signature` in a box, which lives as long as
/// everything that the arguments borrow.
fn returning_boxed_future(signature: &Signature) -> Signature {
    let mut signature = Signature { asyncness: None, ..signature.clone() };
    let mut inputs = NameLifetimes { names: Vec::new(), fixed: None };
    for input in &mut signature.inputs {
        // Only the body changes a receiver that it owns.
        if let FnArg::Receiver(receiver) = input
            && receiver.reference.is_none()
        {
            receiver.mutability = None;
        }
        inputs.visit_fn_arg_mut(input);
    }

    let mut output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => (**output).clone(),
    };
    // As in any method, a result without a named lifetime borrows from the receiver.
    NameLifetimes { names: Vec::new(), fixed: inputs.names.first().cloned() }.visit_type_mut(&mut output);

    let named = signature.generics.lifetimes().map(|parameter| parameter.lifetime.clone());
    let lifetimes: Vec<_> = named.chain(inputs.names).collect();
    signature.generics = parse_quote!(<'future, #(#lifetimes: 'future),*>);
    signature.generics.where_clause = Some(parse_quote!(where Self: 'future));
    signature.output = parse_quote!(-> ::futures::future::BoxFuture<'future, #output>);
    signature
}

/// Names each elided lifetime: with `fixed` if there is one, or else with a new name.
struct NameLifetimes {
    names: Vec<Lifetime>,
    fixed: Option<Lifetime>,
}

impl NameLifetimes {
    fn next_name(&mut self) -> Lifetime {
        let new = || Lifetime::new(&format!("'borrow{}", self.names.len()), Span::call_site());
        let name = self.fixed.clone().unwrap_or_else(new);
        self.names.push(name.clone());
        name
    }
}

impl VisitMut for NameLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let Some((_, lifetime @ None)) = &mut receiver.reference {
            *lifetime = Some(self.next_name());
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        if reference.lifetime.is_none() {
            reference.lifetime = Some(self.next_name());
        }
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = self.next_name();
        }
    }

    // The lifetimes in `Fn(&T)` belong to each call of that function.
    fn visit_parenthesized_generic_arguments_mut(&mut self, _: &mut syn::ParenthesizedGenericArguments) {}
}
