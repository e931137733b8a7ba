def with_figures(text, results):
    return text
