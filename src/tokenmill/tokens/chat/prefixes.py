"""Rewrite a chat template so that one rendering gives the text of every prefix of a conversation.

Most templates have three parts::

    head                                  reads the first few messages, and may search the others
    {% for message in messages %}body     looks at most one message ahead
    ending                                alone reads ``add_generation_prompt``

The text of the first n messages is then the head, the bodies of n - 1 messages, the body of message n as it
is when no message follows, and the ending. The rewritten template writes all these *pieces*::

    head │ body 1 if last │ ending of a prompt │ other ending │ body 1 │ body 2 if last │ …

A body may keep *state* in a namespace of the head, as DeepSeek's does to tell whether a tool has answered.
The state is saved before "body if last", and restored after the endings.

This form is checked on the template's syntax tree, and not tried on sample conversations, so no content can
break it. Every use of the messages and of ``loop`` must be one that this module knows. What depends on the
conversation is checked while it is rendered:

- A *search* is a loop over the messages in the head. Qwen3 has one for the last question. It reports each
  message that it acts on. The pieces hold only for prefixes with all those.
- The rendering fails if a body sets the state to anything but a number, a string or none. It also fails if
  the state is changed in a macro, in the ending or under another name.
"""

import functools
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from jinja2 import nodes

_IS_PROMPT = "add_generation_prompt"
_UNDEFINED = "_undefined"
"""A variable that has no value. Calling or indexing it makes the rendering fail."""
_BACKWARD_ATTRIBUTES = ("index", "index0", "first", "previtem", "cycle")
"""The attributes of ``loop`` that do not depend on later messages."""
_PLAIN_TESTS = ("number", "string", "none")
"""Jinja's tests for the values that reading cannot change, unlike an iterator."""
_STATEFUL_GLOBALS = ("cycler", "joiner", "lipsum")
_LAZY_FILTERS = (
    "batch", "items", "map", "reject", "rejectattr", "reverse", "select", "selectattr", "slice", "unique",
)  # fmt: skip
"""Filters that return an iterator. In a variable, that is state: only its first reader gets the items."""


class _UnknownFormError(Exception):
    """The template does something that might make a message's text depend on later messages."""


def rewrite_template(tree: Any, mark: str, report: str) -> int | None:
    """Change a template's syntax tree so that it writes the pieces, with ``mark`` between them.

    Args:
        tree: the syntax tree. It is of no use afterwards if the result is None.
        mark: the separator.
        report: the name of a function that the caller will pass to the template. If a search acts on a
            message, it calls this function with the number of messages after that one.

    Returns:
        How many first messages the template may read by their index, or None if it has another form.
    """
    positions = [index for index, node in enumerate(tree.body) if isinstance(node, nodes.For)]
    if not positions:
        return None
    head = [node for node in tree.body[: positions[-1]] if not _is_prompt_default(node)]
    loop, *ending = tree.body[positions[-1] :]
    ending = [*_take_prompt_from_loop(loop), *ending]
    uses = _MessageUses(head)
    try:
        _check_no_hidden_state(tree, head)
        for search in list(_find(head, nodes.For)):
            uses.allow_search(search, tree, report)
        uses.allow_selections(head, tree)
        head += uses.allow_defaults(head)
        uses.check(head)
        uses.check(ending, is_ending=True)
        body = nodes.Scope(uses.copy_body(loop, is_last=False))
        last_body = nodes.Scope(uses.copy_body(loop, is_last=True))
    except _UnknownFormError:
        return None
    # The endings move into the loop, where these variables would have other values.
    if not _count_uses(ending).keys().isdisjoint(["loop", *_count_uses([loop.target], "store")]):
        return None
    # A macro would no longer see the variables that the ending sets.
    if not _count_uses(ending, "store").keys().isdisjoint(_count_uses(_find(head, nodes.Macro))):
        return None

    # Each copy has its own scope, so that it does not see the variables that the other one sets.
    endings = [
        nodes.With([nodes.Name(_IS_PROMPT, "param")], [nodes.Const(is_prompt)], _copy(ending))
        for is_prompt in (True, False)
    ]
    state = _guard_state(tree, head, [body, last_body], endings)
    save, check, restore = _save_state(state)
    separator = nodes.Output([nodes.TemplateData(mark)])
    if_last = [separator, last_body, *check, separator, endings[0], separator, endings[1]]
    loop.body = [*save, *if_last, *restore, separator, body, *check]
    tree.body = [*head, loop]
    tree.set_lineno(1)
    return uses.num_skipped + uses.num_read


class _MessageUses:
    """Checks how a template uses the messages. The methods raise ``_UnknownFormError`` for an unknown use.

    A *list* is a variable that holds the messages, or the messages without the first few.

    Attributes:
        num_skipped: the most messages that a list may lack.
        num_read: the most messages that are read by their index at the start of a list.
    """

    def __init__(self, head: Sequence[Any]) -> None:
        self.num_skipped = 0
        self.num_read = 1
        self._lists = {"messages"}
        self._allowed: list[Any] = []  # nodes that ``check`` need not look into
        for assignment in _find(head, nodes.Assign):
            num_skipped = self._count_skipped(assignment.node)
            if num_skipped is not None and isinstance(assignment.target, nodes.Name):
                self._lists.add(assignment.target.name)
                self._allowed.append(assignment)
                self.num_skipped += num_skipped

    def check(self, roots: Iterable[Any], *, is_ending: bool = False, is_condition: bool = False) -> None:
        """Check code that may read only the first messages. With ``is_condition``, only its truth is used."""
        for node in roots:
            num_read = self._count_read(node)
            if num_read is not None:
                self.num_read = max(self.num_read, num_read)
            elif any(node is allowed for allowed in self._allowed) or (is_condition and self._is_list(node)):
                continue
            elif isinstance(node, nodes.Name):
                if self._is_list(node) or (node.name == _IS_PROMPT and not is_ending):
                    raise _UnknownFormError
            elif isinstance(node, nodes.If | nodes.CondExpr):
                self.check([node.test], is_ending=is_ending, is_condition=True)
                self.check(node.iter_child_nodes(exclude=("test",)), is_ending=is_ending)
            else:
                is_logic = is_condition and isinstance(node, nodes.And | nodes.Or | nodes.Not)
                self.check(node.iter_child_nodes(), is_ending=is_ending, is_condition=is_logic)

    def allow_search(self, search: Any, tree: Any, report: str) -> None:
        """If a loop of the head goes over the messages, check its use of ``loop`` and make it report."""
        match search.iter:
            case nodes.Getitem(
                node=items, arg=nodes.Slice(start=None, stop=None, step=nodes.Neg(node=nodes.Const(value=1)))
            ) if self._is_list(items):
                # Going backwards, only the index from the start is the same in every prefix.
                index = nodes.Sub(_last_index(items), _loop("index0"))
                positions = [
                    node.node for node in search.body if isinstance(node, nodes.Assign) and node.node == index
                ]
                num_later = _loop("index0")
            case items if self._count_skipped(items) is not None:
                known = [_loop(name) for name in _BACKWARD_ATTRIBUTES]
                positions = [node for node in _find(search.body, nodes.Getattr) if node in known]
                num_later = _loop("revindex0")
            case _:
                return
        has_other_loop_use = _count_uses(search.body)["loop"] > len(positions)
        if has_other_loop_use or search.test or search.else_ or search.recursive:
            raise _UnknownFormError
        self._allowed += [search.iter, *positions]
        name = f"_num_later_{len(self._allowed)}"  # a search within a search needs another name
        _make_report(search, tree, _call(report, nodes.Name(name, "load")))
        search.body.insert(0, nodes.Assign(nodes.Name(name, "store"), num_later))

    def allow_selections(self, head: Sequence[Any], tree: Any) -> None:
        """Allow ``found = messages|selectattr("role", "equalto", "user")|list``, as long as it is not read.

        Mistral's templates read ``found[-1]`` only if there are tools. That will make the rendering fail.
        """
        uses = _count_uses([tree])
        indexed = [item.node for item in tree.find_all(nodes.Getitem)]
        for assignment in _find(head, nodes.Assign):
            match assignment:
                case nodes.Assign(
                    target=nodes.Name(name=name),
                    node=nodes.Filter(name="list", node=nodes.Filter(name="selectattr") as selection),
                ) if self._is_selection(selection) and indexed.count(nodes.Name(name, "load")) == uses[name]:
                    assignment.node = nodes.Name(_UNDEFINED, "load")

    def allow_defaults(self, head: Sequence[Any]) -> list[Any]:
        """Allow ``namespace(found=messages|length - 1)`` in the head, if a search then replaces the value.

        Returns the statements that fail after the head if the value is still there.
        """
        guards = []
        read_attributes = {node.attr for node in _find(head, nodes.Getattr)}
        defaults = [_last_index(nodes.Name(name, "load")) for name in self._lists]
        for assignment in filter(_makes_namespace, head):
            for keyword in assignment.node.kwargs:
                if keyword.value in defaults and keyword.key not in read_attributes:
                    keyword.value = nodes.Name(_UNDEFINED, "load")
                    value = nodes.Getattr(nodes.Name(assignment.target.name, "load"), keyword.key, "load")
                    guards.append(_fail_if(_test(value, "undefined")))
        return guards

    def copy_body(self, loop: Any, *, is_last: bool) -> list[Any]:
        """Check the main loop, and return a copy of its body. With ``is_last``, it sees no next message."""
        num_skipped = self._count_skipped(loop.iter)
        if num_skipped is None or loop.test or loop.else_ or loop.recursive:
            raise _UnknownFormError
        self.check([loop.target])
        return [self._rewrite(node, loop.iter, is_last=is_last) for node in _copy(loop.body)]

    def _rewrite(self, node: Any, items: Any, *, is_last: bool) -> Any:
        """Check and change a part of the body of the main loop, which goes over the expression ``items``."""
        if isinstance(node, list):
            return [self._rewrite(item, items, is_last=is_last) for item in node]
        if not isinstance(node, nodes.Node) or node in map(_loop, _BACKWARD_ATTRIBUTES):
            return node
        if node in (_loop("last"), _loop("nextitem"), _neighbour(items, nodes.Add)):
            value_if_last = nodes.Const(True) if node == _loop("last") else nodes.Name(_UNDEFINED, "load")
            return value_if_last if is_last else node
        if node == _neighbour(items, nodes.Sub):  # for the first message, this would be the last one
            return nodes.CondExpr(_loop("index0"), node, _call(_UNDEFINED))
        if node == nodes.Name("loop", "load") or isinstance(node, nodes.Break | nodes.Continue):
            raise _UnknownFormError
        if isinstance(node, nodes.Name) or self._count_read(node) is not None:
            self.check([node])
            return node
        for field, value in node.iter_fields():
            if isinstance(node, nodes.For) and field == "body":  # there, ``loop`` is the inner loop
                self.check(value)
            else:
                setattr(node, field, self._rewrite(value, items, is_last=is_last))
        return node

    def _is_list(self, node: Any) -> bool:
        return isinstance(node, nodes.Name) and node.name in self._lists

    def _is_selection(self, selection: Any) -> bool:
        match selection.args:
            case [nodes.Const(value="role"), nodes.Const(value="equalto"), nodes.Const()]:
                return self._is_list(selection.node)
        return False

    def _count_skipped(self, node: Any) -> int | None:
        """Return 0 for ``messages``, n for ``messages[n:]``, and None for any other expression."""
        match node:
            case nodes.Getitem(
                node=items, arg=nodes.Slice(start=nodes.Const(value=int(start)), stop=None, step=None)
            ) if self._is_list(items):
                return start  # a negative number is not a literal in Jinja
        return 0 if self._is_list(node) else None

    def _count_read(self, node: Any) -> int | None:
        """Return how many first messages decide ``messages[0]``, ``messages|length > 1`` and the like."""
        match node:
            case (
                nodes.Getitem(node=items, arg=nodes.Const(value=int(number)))
                | nodes.Compare(
                    expr=nodes.Filter(node=items, name="length" | "count"),
                    ops=[nodes.Operand(expr=nodes.Const(value=int(number)))],
                )
            ) if self._is_list(items):
                return number + 1
            case nodes.Test(node=items, name="defined" | "undefined" | "none") if self._is_list(items):
                return 0
        return None


def _is_prompt_default(statement: Any) -> bool:
    """Return whether a statement runs only if ``add_generation_prompt`` is undefined, which it never is."""
    is_defined = _test(nodes.Name(_IS_PROMPT, "load"), "defined")
    match statement:
        case nodes.If(test=nodes.Not(node=test), elif_=[], else_=[]):
            return bool(test == is_defined)
    return False


def _take_prompt_from_loop(loop: Any) -> list[Any]:
    """Remove a fixed generation prompt from the end of the loop's body, where Zephyr and Tulu write it.

    Returns the statements that write the same prompt after the loop.
    """
    is_prompt = nodes.Name(_IS_PROMPT, "load")
    match loop.body:
        case [*others, nodes.If(test=test, body=[nodes.Output() as prompt], elif_=[], else_=[])]:
            if test == nodes.And(_loop("last"), is_prompt) and not prompt.find(nodes.Name):
                loop.body = others
                return [nodes.If(is_prompt, [prompt], [], [])]
    return []


def _check_no_hidden_state(tree: Any, head: Sequence[Any]) -> None:
    """Raise ``_UnknownFormError`` if anything but a namespace may carry state from one body to the next."""
    num_macros = len(list(tree.find_all(nodes.Macro)))
    if tree.find((nodes.Block, nodes.CallBlock)) or num_macros > len(list(_find(head, nodes.Macro))):
        raise _UnknownFormError
    if not _count_uses([tree]).keys().isdisjoint((*_STATEFUL_GLOBALS, _UNDEFINED)):
        raise _UnknownFormError
    for assignment in _find(head, nodes.Assign):
        value = assignment.node
        is_consumed = isinstance(value, nodes.Filter) and value.name in ("list", "join", "first", "length")
        if not is_consumed and any(call.name in _LAZY_FILTERS for call in _find([value], nodes.Filter)):
            raise _UnknownFormError


def _guard_state(
    tree: Any, head: Sequence[Any], bodies: Sequence[Any], endings: Sequence[Any]
) -> set[tuple[str, str]]:
    """Return the state that the bodies change, as pairs of a namespace's name and an attribute.

    Any other change to a namespace that may be the head's will make the rendering fail.
    """
    macros = list(_find(head, nodes.Macro))
    set_in_head = _count_uses(head, "store") - _count_uses(macros, "store")
    namespaces = _list_namespaces(tree)
    local_names = namespaces - set_in_head.keys()
    state_names = namespaces & {statement.target.name for statement in head if _makes_namespace(statement)}

    def allow_only(names: set[str], roots: Sequence[Any]) -> None:
        _insert_before(roots, lambda statement: not _list_changed(statement) <= names, _call(_UNDEFINED))

    allow_only(local_names, [*macros, *endings])
    allow_only(local_names | state_names, bodies)
    return {(target.name, target.attr) for target in _find(bodies, nodes.NSRef) if target.name in state_names}


def _save_state(state: set[tuple[str, str]]) -> tuple[list[Any], list[Any], list[Any]]:
    """Return the statements that save the state, that check its new values, and that restore it."""
    save, check, restore = [], [], []
    for number, (name, attribute) in enumerate(sorted(state)):
        value = nodes.Getattr(nodes.Name(name, "load"), attribute, "load")
        saved = nodes.Name(f"_saved_{number}", "load")
        tests = [_test(value, "sameas", saved), *(_test(value, test) for test in _PLAIN_TESTS)]
        save.append(nodes.Assign(nodes.Name(saved.name, "store"), value))
        save.append(_fail_if(_test(saved, "undefined")))  # an attribute cannot be removed again
        check.append(_fail_if(nodes.Not(functools.reduce(nodes.Or, tests))))
        restore.append(nodes.Assign(nodes.NSRef(name, attribute), saved))
    return save, check, restore


def _make_report(search: Any, tree: Any, call: Any) -> None:
    """Insert a call before each statement of a search that has an effect beyond the current message."""
    read_elsewhere = _count_uses([tree]) - _count_uses([search])
    unread = _list_namespaces(tree) - read_elsewhere.keys()
    changed = {target.name for target in search.find_all(nodes.NSRef)}
    if changed <= unread and not search.find(nodes.Output):
        return
    # A search that runs once and forwards begins alike in every prefix, so what only it reads has no effect.
    # Mistral's counts the messages in this way, to check that the roles alternate.
    is_single_pass = isinstance(search.iter, nodes.Name) and any(search is node for node in tree.body)
    ignored = unread if is_single_pass else set()

    def is_action(statement: Any) -> bool:
        return isinstance(statement, nodes.Output | nodes.Break) or not _list_changed(statement) <= ignored

    _insert_before([search], is_action, call)


def _list_changed(statement: Any) -> set[str]:
    """Return the names of the namespaces that an assignment changes. Other statements change none."""
    if not isinstance(statement, nodes.Assign | nodes.AssignBlock):
        return set()
    return {reference.name for reference in _find([statement.target], nodes.NSRef)}


def _list_namespaces(tree: Any) -> set[str]:
    """Return the variables that are only ever set to a new namespace, and so are no other name for one."""
    made = Counter(node.target.name for node in tree.find_all(nodes.Assign) if _makes_namespace(node))
    stored = _count_uses([tree], "store") + _count_uses([tree], "param")
    return {name for name, count in made.items() if count == stored[name]}


def _makes_namespace(statement: Any) -> bool:
    match statement:
        case nodes.Assign(target=nodes.Name(), node=nodes.Call(node=nodes.Name(name="namespace"))):
            return True
    return False


def _insert_before(roots: Sequence[Any], is_chosen: Callable[[Any], bool], call: Any) -> None:
    """Insert a call before each chosen statement within ``roots``."""
    for node in list(_find(roots, nodes.Stmt)):
        for field, statements in node.iter_fields(only=("body", "else_")):
            changed = []
            for statement in statements:
                changed += [nodes.ExprStmt(call), statement] if is_chosen(statement) else [statement]
            setattr(node, field, changed)


def _find(roots: Iterable[Any], kind: Any) -> Iterator[Any]:
    """Yield the nodes of a kind among ``roots`` and their descendants."""
    for root in roots:
        if isinstance(root, kind):
            yield root
        yield from root.find_all(kind)


def _copy(part: Any) -> Any:
    """Return a deep copy of a node, or of a list of nodes."""
    if isinstance(part, list):
        return list(map(_copy, part))
    if not isinstance(part, nodes.Node):
        return part
    return type(part)(*(_copy(value) for _, value in part.iter_fields()))


def _count_uses(roots: Iterable[Any], context: str = "load") -> Counter[str]:
    """Count how often each variable is read ("load"), set ("store") or a parameter ("param")."""
    return Counter(node.name for node in _find(roots, nodes.Name) if node.ctx == context)


def _loop(attribute: str) -> Any:
    """Return the expression ``loop.attribute``."""
    return nodes.Getattr(nodes.Name("loop", "load"), attribute, "load")


def _neighbour(items: Any, operator: Any) -> Any:
    """Return the expression ``items[loop.index0 + 1]``, or the same with another operator."""
    return nodes.Getitem(items, operator(_loop("index0"), nodes.Const(1)), "load")


def _last_index(items: Any) -> Any:
    """Return the expression ``items|length - 1``."""
    return nodes.Sub(nodes.Filter(items, "length", [], [], None, None), nodes.Const(1))


def _test(value: Any, name: str, *arguments: Any) -> Any:
    """Return the expression ``value is name(arguments)``."""
    return nodes.Test(value, name, list(arguments), [], None, None)


def _fail_if(condition: Any) -> Any:
    return nodes.If(condition, [nodes.ExprStmt(_call(_UNDEFINED))], [], [])


def _call(name: str, *arguments: Any) -> Any:
    return nodes.Call(nodes.Name(name, "load"), list(arguments), [], None, None)
