"""Readers of the log: what a user sees of a live or finished run.

- ``vocabulary``: the words of dashboard, report and console
- ``palette``: their colours
- ``terminal``: output that neither fails nor passes on control characters
- ``headline``: the held-out loss and what a run trains, in words
- ``messages``: events and figures as sentences
- ``data_use``: the epochs of a dataset, or the sources of a mixture, in words
- ``interval_cost``: what DiLoCo's interval costs, and which one to suggest
- ``table``: the replicas as a table for a terminal
- ``live``: the console of a run, and ``watch``
- ``summary``: the summary at the end of a run
- ``status``: the ``status`` command
- ``alerts``: which events are worth a call, with repeats summed up
- ``alert_hooks``: delivers them to a command and a webhook
- ``history``: the data over time that charts are drawn from
- ``logged_steps``: its inner steps, thinned in a long run
- ``commits``: its outer steps, thinned too, with exact totals
- ``cache_keeper``: renews the saved states of a live run's log
- ``report``: the HTML report
- ``dashboard``: the live page and the Prometheus metrics
- ``invariants``: checks that the log of every run must pass
"""
