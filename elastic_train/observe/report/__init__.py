"""An HTML report with charts, made from the folder of a live or finished run.

- ``page``: the ``report`` command, which fills the template page.html
- ``reported_run``: one run, read from its folder
- ``figures``: the key figures of a run
- ``pictures``: the charts
- ``style``: their colours and sizes
"""
