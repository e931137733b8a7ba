"""Checks of [scheduler.kubernetes]."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from elastic_train.config.keys import Problem, setting_text, value_of
from elastic_train.config.scheduler import kubernetes_forms as forms
from elastic_train.config.scheduler.kubernetes_template import parse_template
from elastic_train.config.schema import RunConfig

_KUBERNETES = "scheduler.kubernetes"
_FORMS: dict[str, Callable[[str], object]] = {
    f"{_KUBERNETES}.resources": forms.resource,
    f"{_KUBERNETES}.controller_resources": forms.resource,
    f"{_KUBERNETES}.node_selector": forms.label,
    f"{_KUBERNETES}.labels": forms.label,
    f"{_KUBERNETES}.tolerations": forms.toleration,
    f"{_KUBERNETES}.volumes": forms.volume,
}
_OBJECTS = tuple(
    f"{_KUBERNETES}.{name}" for name in ("image_pull_secrets", "environment_from", "priority_class", "service_account")
)


def kubernetes_problems(config: RunConfig) -> Iterator[Problem]:
    """Yield the problems of [scheduler.kubernetes]."""
    setting, settings = partial(setting_text, config), config.scheduler.kubernetes
    if not settings.image or any(map(str.isspace, settings.image)):
        yield Problem(
            (f"{_KUBERNETES}.image", "scheduler.kind"),
            f'{setting("scheduler.kind")} needs a container image in {_KUBERNETES}.image, as "registry/name:tag"',
        )
    if not forms.is_namespace(settings.namespace):
        yield Problem(
            (f"{_KUBERNETES}.namespace",), f"{setting(f'{_KUBERNETES}.namespace')} is not the name of a namespace"
        )
    if settings.shared_memory and not forms.is_quantity(settings.shared_memory):
        yield Problem(
            (f"{_KUBERNETES}.shared_memory",), f'{setting(f"{_KUBERNETES}.shared_memory")} is not a size: write "64Gi"'
        )
    for key in _OBJECTS:
        value = value_of(config, key)
        names = [value] if isinstance(value, str) and value else value
        yield from (
            Problem((key,), f'{key}: "{name}" is not the name of an object')
            for name in names
            if not forms.is_object_name(name)
        )
    for key, form in _FORMS.items():
        yield from _malformed(key, value_of(config, key), form)
    paths = Counter(volume.path for volume in _volumes(settings.volumes))
    if twice := [path for path, count in paths.items() if count > 1]:
        yield Problem((f"{_KUBERNETES}.volumes",), f"{_KUBERNETES}.volumes mounts more than one volume at {twice[0]}")
    if settings.shared_memory and "/dev/shm" in paths:
        yield Problem(
            (f"{_KUBERNETES}.volumes", f"{_KUBERNETES}.shared_memory"),
            f"{_KUBERNETES}.volumes and {setting(f'{_KUBERNETES}.shared_memory')} both mount /dev/shm: remove one",
        )
    yield from _template(config)
    if settings.termination_grace_s < config.recovery.preemption_grace_s:
        yield Problem(
            (f"{_KUBERNETES}.termination_grace_s", "recovery.preemption_grace_s"),
            f"{setting(f'{_KUBERNETES}.termination_grace_s')} must not be shorter than "
            f"{setting('recovery.preemption_grace_s')}: a pod that is evicted would be killed before it can leave",
        )


def _template(config: RunConfig) -> Iterator[Problem]:
    """Check the template's text. Its file is read only where pods are built: other hosts do not have it."""
    settings, key = config.scheduler.kubernetes, f"{_KUBERNETES}.pod_template"
    if settings.pod_template and settings.pod_template_text:
        yield Problem((key, f"{key}_text"), f"{setting_text(config, key)} and {key}_text are both set: remove one")
    elif settings.pod_template_text:
        try:
            parse_template(settings.pod_template_text)
        except ValueError as error:
            yield Problem((f"{key}_text",), f"{key}_text {error}")


def _malformed(key: str, entries: tuple[str, ...], form: Callable[[str], object]) -> Iterator[Problem]:
    for entry in entries:
        try:
            form(entry)
        except ValueError as error:
            yield Problem((key,), f'{key}: "{entry}" is not understood: {error}')


def _volumes(entries: tuple[str, ...]) -> Iterator[forms.Volume]:
    for entry in entries:
        try:
            yield forms.volume(entry)
        except ValueError:
            # _malformed reports it.
            continue
