import mutirao


@mutirao.method
def summary(text: str) -> str:
    words = mutirao.call("wordcount.count", {"text": text})["words"]
    return f"{words} words"


mutirao.serve()
